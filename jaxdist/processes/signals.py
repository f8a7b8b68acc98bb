"""Turns the signals that ask a run to stop into a flag, which the training loop checks between two steps."""

import contextlib
import ctypes
import itertools
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.experimental import multihost_utils

from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import protocol, stop_requests
from jaxdist.type_aliases import Log
from jaxdist.utils import notebooks, terminal

# By signal, the handlers that `stop_requested` has replaced.
_replaced: dict[int, Any] = {}
# The signals that have told this process to stop, and would have ended it outside of a run.
_stops: list[int] = []


def _restore() -> None:
    """Restores the handlers in a forked process: pools end their workers by SIGTERM."""
    if _replaced:
        signal.set_wakeup_fd(-1)
    for number, handler in _replaced.items():
        signal.signal(number, handler)


os.register_at_fork(after_in_child=_restore)


def _caught() -> list[int]:
    """The signals to catch. Scheduler warnings are left alone if a config has its own handler for them."""
    free = [number for number in protocol.WARNINGS if signal.getsignal(number) == signal.SIG_DFL]
    return [*protocol.STOPS, *free, *([terminal.NUMBER] if terminal.stops_run() else [])]


@contextlib.contextmanager
def stop_requested(log: Log) -> Iterator[Callable[[], bool]]:
    """In this context a first signal only asks the loop to stop, and a second ends the process at once.

    The signals are Ctrl-C, SIGTERM, SIGHUP, and those by which schedulers warn of a time limit.
    `lifecycle/stop_requests.py` decides which count as a second request. Outside the main thread Python
    cannot handle signals, so there they keep their usual effect. In a notebook a second interrupt raises
    KeyboardInterrupt instead, because the kernel holds all of the user's variables.

    Yields:
      `stop()` returns whether to stop now. With several processes the signal is forwarded to JAX as SIGTERM,
      and `stop()` returns True at the same step in all processes.

    Example:
      >>> with stop_requested(print) as stop:
      ...     before = stop()
      ...     signal.raise_signal(signal.SIGINT)
      ...     after = stop()
      stopping: this step is saved; repeat the signal to stop at once
      >>> before, after
      (False, True)
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: False
        return
    if jax.process_count() == 1:
        with _signal_thread(log, "this step is saved", tell_jax=False) as came:
            yield lambda: bool(came)
        return
    with _signal_thread(log, "all processes save the same step", tell_jax=True):
        questions = itertools.count()  # JAX needs consecutive step numbers
        yield lambda: multihost_utils.reached_preemption_sync_point(next(questions))


@contextlib.contextmanager
def _signal_thread(log: Log, effect: str, *, tell_jax: bool) -> Iterator[list[int]]:
    """Handles the signals in a thread, and yields a list to which they are added.

    The main thread runs no Python handlers while it waits in a collective or compiles, and a handler that
    interrupts it in the middle of a `print` cannot print itself.

    Args:
      log: called with a message for the user.
      effect: what the first signal does, for that message.
      tell_jax: whether to forward it to the handler of JAX, which ignores a second one.
    """
    libc = ctypes.CDLL(None)
    libc.signal.argtypes, libc.signal.restype = (ctypes.c_int, ctypes.c_void_p), ctypes.c_void_p
    # JAX's handler is a C function, which the signal module cannot return; libc.signal does.
    of_jax = libc.signal(signal.SIGTERM, None) if tell_jax else None
    forward = ctypes.CFUNCTYPE(None, ctypes.c_int)(of_jax) if of_jax else lambda number: None
    receiver, sender = socket.socketpair()
    sender.setblocking(False)
    came: list[int] = []
    caught = _caught()
    # With several processes, the others would wait forever for one that has left the run.
    raising = [signal.SIGINT] if notebooks.is_in_notebook() and not tell_jax else []
    is_request = stop_requests.requests()

    def handle(number: int, frame: Any) -> None:
        came.append(number)
        if number in raising and is_request(number) and came.count(number) > 1:
            raise KeyboardInterrupt

    before = {number: signal.signal(number, handle) for number in caught}
    _replaced.update(before)
    woken = signal.set_wakeup_fd(sender.fileno())

    def answer() -> None:
        asks, stopping = stop_requests.requests(), False
        while data := receiver.recv(16):
            for number in filter(before.__contains__, data):
                if not asks(number):
                    continue
                if stopping and number in raising:
                    continue
                if stopping:
                    libc.signal(number, None)  # the default action, which ends the process
                    os.kill(os.getpid(), number)
                stopping = True
                log(f"stopping: {effect}; repeat the signal to stop at once")
                forward(signal.SIGTERM)

    thread = threading.Thread(target=answer, name="stopping", daemon=True)
    thread.start()
    try:
        yield came
    finally:
        _replaced.clear()
        signal.set_wakeup_fd(woken)
        for number, handler in before.items():
            signal.signal(number, handler)
        if tell_jax:
            libc.signal(signal.SIGTERM, of_jax)
        sender.shutdown(socket.SHUT_WR)  # a forked process may have the socket open too
        sender.close()
        thread.join()
        receiver.close()
        _stops.extend(number for number in came if before[number] == signal.SIG_DFL)


def stopped_a_run() -> bool:
    """Whether a run caught a signal that would otherwise have ended this process."""
    return bool(_stops)


def check_not_stopped(log: Log) -> None:
    """Ends a script that was told to stop while it trained, and now begins another run.

    A Ctrl-C ends only the run that it interrupts, and so do signals for which the script has a handler of its
    own.

    Raises:
      SystemExit: with the exit code of the signal, in all processes.
    """
    came = [number for number in coordinator.all_gather_json("stops", _stops[-1:]) if number]
    if came:
        (number,) = came[0]
        log(
            f"{signal.Signals(number).name} arrived during training: the run is saved, and no other run "
            "starts; run the same script again to resume"
        )
        raise SystemExit(128 + number)
