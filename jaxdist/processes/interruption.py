"""Breaks off work that leaves the state intact, such as an evaluation, when the run is asked to stop."""

import contextlib
import contextvars
import functools
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator

import jax

from jaxdist.processes import coordinator, signals
from jaxdist.type_aliases import StopRequested
from jaxdist.utils import terminal

POLL_SECONDS = 0.5
GRACE_SECONDS = 3.0  # Short work is allowed to end.
# Python raises in the main thread only from a signal handler. This signal has no effect by default.
WAKE_UP = signal.SIGURG

_agreed_stop = contextvars.ContextVar[StopRequested | None]("agreed stop", default=None)


class Interrupted(BaseException):
    """All processes leave their work to save and stop. As for Ctrl-C, `except Exception` misses it."""


def call_unless_stopped(work: Callable[[], object], stop: StopRequested) -> bool:
    """Does some work, and returns False if a request to stop has broken it off.

    A single process leaves the work wherever it is, also in a stalled download. Several processes have to
    start the same programs, so they leave it together, at a call of `pass_stop_points`.
    """
    token = _agreed_stop.set(stop if jax.process_count() > 1 else None)
    try:
        is_main_thread = threading.current_thread() is threading.main_thread()
        if jax.process_count() > 1:
            with _repeat_when_overdue(functools.cache(_report_delay)):
                work()
        elif is_main_thread and signal.getsignal(WAKE_UP) is not None:
            _call_with_wake_ups(work)
        else:
            work()
    except Interrupted:
        return False
    finally:
        _agreed_stop.reset(token)
    return True


def pass_stop_points(count: int) -> None:
    """Raises `Interrupted` if the processes stop at one of these points. All pass the same number in all."""
    stop = _agreed_stop.get()
    if stop is not None and any(stop() for _ in range(count)):
        raise Interrupted


def _report_delay() -> None:
    if coordinator.is_first():
        message = "the run can save only when every process has the present batch of its evaluation"
        terminal.print_line(message, sys.stderr)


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
