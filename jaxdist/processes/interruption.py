"""Breaks off work that leaves the state intact, such as an evaluation, when the run is asked to stop."""

import contextlib
import functools
import signal
import threading
import time
from collections.abc import Callable, Iterator

import jax

from jaxdist.processes import signals

POLL_SECONDS = 0.5
GRACE_SECONDS = 3.0  # Short work is allowed to end.
# Python raises in the main thread only from a signal handler. This signal has no effect by default.
WAKE_UP = signal.SIGURG


class Interrupted(BaseException):
    """All processes leave their work to save and stop. As for Ctrl-C, `except Exception` misses it."""


def call_unless_stopped(work: Callable[[], object]) -> bool:
    """Does some work, and returns False if a request to stop has broken it off.

    A single process leaves the work wherever it is, also in a stalled download. Several processes have to
    start the same programs, so they finish it.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    try:
        if jax.process_count() == 1 and is_main_thread and signal.getsignal(WAKE_UP) is not None:
            _call_with_wake_ups(work)
        else:
            work()
    except Interrupted:
        return False
    return True


def _call_with_wake_ups(work: Callable[[], object]) -> None:
    is_working = True

    def interrupt(*_: object) -> None:
        if is_working:
            raise Interrupted

    # It is repeated, because the clean-up of the work may wait for the same download.
    wake_up = functools.partial(signal.pthread_kill, threading.get_ident(), WAKE_UP)
    previous_handler = signal.signal(WAKE_UP, interrupt)
    try:
        with _repeat_when_overdue(wake_up):
            try:
                work()
            finally:
                is_working = False
    finally:
        signal.signal(WAKE_UP, previous_handler)


@contextlib.contextmanager
def _repeat_when_overdue(action: Callable[[], None]) -> Iterator[None]:
    """Calls a function again and again in a thread, while a block outlasts a request to stop."""
    has_ended = threading.Event()

    def watch() -> None:
        deadline = None
        while not has_ended.wait(POLL_SECONDS):
            if deadline is None and signals.is_stop_pending():
                deadline = time.monotonic() + GRACE_SECONDS
            if deadline is not None and time.monotonic() >= deadline:
                action()

    thread = threading.Thread(target=watch, name="jaxdist-overdue", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
