"""Delays a Ctrl-C that comes during a step until the caller has the new state.

A step donates the old state. A KeyboardInterrupt between the donation and the caller's `state, metrics = ...`
would lose both, and a loop spends nearly all its time there.
"""

import signal
import threading
from types import FrameType
from typing import Any

from jaxdist.execution.checks.arguments import is_deleted

# If no further step raises the interrupt within this time, it is raised wherever the program is.
DELAY_SECONDS = 0.05

# The timer of an interrupt that has not been raised yet.
_timers: list[threading.Timer] = []


class DelayedInterrupt:
    """A context for one step, in which a first Ctrl-C waits if the state has been donated.

    A program that handles the signal itself, as `jd.train` does, is left alone.
    """

    def __init__(self, state: Any) -> None:
        self._state = state
        self._is_handling = False
        self._is_interrupted = False

    def __enter__(self) -> None:
        is_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if not is_default or threading.current_thread() is not threading.main_thread():
            return
        if _timers and _take_timer():
            raise KeyboardInterrupt
        self._is_handling = True
        signal.signal(signal.SIGINT, self._handle)

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        if not self._is_handling:
            return
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if self._is_interrupted and error_type is None:
            _timers.append(threading.Timer(DELAY_SECONDS, _interrupt_main_thread))
            _timers[-1].start()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._is_interrupted or not is_deleted(getattr(self._state, "step", None)):
            # This may be on the way into or out of the block, where `__exit__` would not do it.
            signal.signal(signal.SIGINT, signal.default_int_handler)
            raise KeyboardInterrupt
        self._is_interrupted = True


def _take_timer() -> bool:
    """Claims the delayed interrupt, which either the next step or the timer raises, but not both."""
    try:
        _timers.pop().cancel()
    except IndexError:
        return False
    return True


def _interrupt_main_thread() -> None:
    main_thread = threading.main_thread()
    if _take_timer() and main_thread.ident is not None and main_thread.is_alive():
        signal.pthread_kill(main_thread.ident, signal.SIGINT)
