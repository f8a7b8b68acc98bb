"""Breaks off work that leaves the state intact, such as an evaluation, when the run is asked to stop."""

import contextvars
import signal
import threading
import time
from collections.abc import Callable

import jax

from jaxdist.processes import signals
from jaxdist.type_aliases import StopRequested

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
        if jax.process_count() == 1 and is_main_thread and signal.getsignal(WAKE_UP) is not None:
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


def _call_with_wake_ups(work: Callable[[], object]) -> None:
    is_working = True
    has_ended = threading.Event()
    main_thread_id = threading.get_ident()

    def interrupt(*_: object) -> None:
        if is_working:
            raise Interrupted

    def wake_when_overdue() -> None:
        deadline = None
        while not has_ended.wait(POLL_SECONDS):
            if deadline is None and signals.is_stop_pending():
                deadline = time.monotonic() + GRACE_SECONDS
            # It is repeated, because the clean-up of the work may wait for the same download.
            if deadline is not None and time.monotonic() >= deadline:
                signal.pthread_kill(main_thread_id, WAKE_UP)

    thread = threading.Thread(target=wake_when_overdue, name="jaxdist-wake-up", daemon=True)
    previous_handler = signal.signal(WAKE_UP, interrupt)
    try:
        thread.start()
        work()
    finally:
        is_working = False
        has_ended.set()
        thread.join()
        signal.signal(WAKE_UP, previous_handler)
