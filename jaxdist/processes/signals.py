"""Turns the signals that ask a run to stop into a flag, which the training loop checks between two steps."""

import contextlib
import ctypes
import inspect
import itertools
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType

import jax
from jax.experimental import multihost_utils

from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import protocol, stop_requests
from jaxdist.processes.stop_point import agree_on_stop_point
from jaxdist.type_aliases import Log
from jaxdist.utils import notebooks, terminal

# By signal, the handlers that `stop_requested` has replaced.
_replaced_handlers: dict[int, Callable[[int, FrameType | None], object] | int | None] = {}
# The signals that runs have caught in place of the script's own handlers.
_missed_signals: list[int] = []
# It is set from a request to stop until the end of the run.
_is_stopping = threading.Event()
# During a run in several processes, this has the coordinator's key that tells all of them of a request.
_notice_keys: list[str] = []


def _restore_handlers() -> None:
    """Restores the handlers in a forked process: pools end their workers by SIGTERM."""
    if _replaced_handlers:
        signal.set_wakeup_fd(-1)
    for number, handler in _replaced_handlers.items():
        signal.signal(number, handler)


os.register_at_fork(after_in_child=_restore_handlers)


def _list_signals_to_catch() -> list[int]:
    """The signals to catch. A warning of a scheduler is left alone if the script ignores it."""
    numbers: list[int] = list(protocol.STOPS)
    for number in protocol.WARNINGS:
        if signal.getsignal(number) not in (signal.SIG_IGN, None):
            numbers.append(number)
    if terminal.stops_run():
        numbers.append(terminal.NUMBER)
    return numbers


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
      stopping: saving the finished steps; repeat the signal to stop at once
      >>> before, after
      (False, True)
    """
    if threading.current_thread() is not threading.main_thread():
        yield lambda: False
        return
    if jax.process_count() == 1:
        with _handle_signals(log, "saving the finished steps", forward_to_jax=False) as received:
            yield lambda: bool(received)
        return
    with _handle_signals(log, "all processes save the same step", forward_to_jax=True):
        if not jax.config.values["jax_enable_preemption_service"]:
            with agree_on_stop_point(is_stop_pending) as stop:
                yield stop
            return
        sync_points = itertools.count()  # JAX needs consecutive step numbers.
        yield lambda: multihost_utils.reached_preemption_sync_point(next(sync_points))


def is_stop_pending() -> bool:
    """Whether any process of the run was asked to stop. It needs no other process, so a wait can poll it."""
    if _is_stopping.is_set():
        return True
    for key in _notice_keys:
        with contextlib.suppress(RuntimeError):  # The key is not set.
            return bool(coordinator.get_client().key_value_try_get(key))
    return False


def _announce_stop() -> None:
    _is_stopping.set()
    for key in _notice_keys:
        with contextlib.suppress(RuntimeError):  # Another process has set it.
            coordinator.get_client().key_value_set(key, "stop")


@contextlib.contextmanager
def _handle_signals(log: Log, effect: str, *, forward_to_jax: bool) -> Iterator[list[int]]:
    """Handles the signals in a thread, and yields a list to which they are added.

    The main thread runs no Python handlers while it waits in a collective or compiles, and a handler that
    interrupts it in the middle of a `print` cannot print itself.

    Args:
      log: called with a message for the user.
      effect: what the first signal does, for that message.
      forward_to_jax: whether to forward it to the handler of JAX, which ignores a second one.
    """
    libc = ctypes.CDLL(None)
    libc.signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
    libc.signal.restype = ctypes.c_void_p
    jax_handler = None
    if forward_to_jax:
        # JAX's handler is a C function, which the signal module cannot return; libc.signal does.
        jax_handler = libc.signal(signal.SIGTERM, None)
        _notice_keys.append(coordinator.make_unique_key("stop notice"))

    receiver, sender = socket.socketpair()
    sender.setblocking(False)
    received_signals: list[int] = []
    caught_signals = _list_signals_to_catch()
    # With several processes, the others would wait forever for one that has left the run.
    raises_interrupt = notebooks.is_in_notebook() and not forward_to_jax
    main_filter = stop_requests.RequestFilter()

    def handle_in_main_thread(number: int, frame: FrameType | None) -> None:
        received_signals.append(number)
        may_raise = raises_interrupt and number == signal.SIGINT
        if may_raise and main_filter.is_new_request(number) and received_signals.count(number) > 1:
            raise KeyboardInterrupt

    previous_handlers = {
        number: signal.signal(number, handle_in_main_thread) for number in caught_signals
    }
    _replaced_handlers.update(previous_handlers)
    previous_wakeup_fd = signal.set_wakeup_fd(sender.fileno())

    def handle_in_background() -> None:
        for number in _receive_stop_requests(receiver, caught_signals):
            if _is_stopping.is_set():
                if raises_interrupt and number == signal.SIGINT:
                    continue  # The main thread raises KeyboardInterrupt.
                libc.signal(number, None)  # The default action ends the process.
                os.kill(os.getpid(), number)

            log(f"stopping: {effect}; repeat the signal to stop at once")
            if jax_handler:
                call_jax_handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(jax_handler)
                call_jax_handler(signal.SIGTERM)
            _announce_stop()

    thread = threading.Thread(target=handle_in_background, name="stopping", daemon=True)
    thread.start()
    try:
        yield received_signals
    finally:
        _replaced_handlers.clear()
        signal.set_wakeup_fd(previous_wakeup_fd)
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
        if forward_to_jax:
            libc.signal(signal.SIGTERM, jax_handler)

        sender.shutdown(socket.SHUT_WR)  # A forked process may have the socket open too.
        sender.close()
        thread.join()
        receiver.close()
        _is_stopping.clear()
        _notice_keys.clear()
        _missed_signals.extend(received_signals)


def _receive_stop_requests(receiver: socket.socket, caught_signals: list[int]) -> Iterator[int]:
    """Yields the signals that are new requests to stop, until Python's wakeup socket is shut down."""
    request_filter = stop_requests.RequestFilter()
    while numbers := receiver.recv(16):  # Each byte is the number of a signal.
        for number in numbers:
            if number in caught_signals and request_filter.is_new_request(number):
                yield number


@contextlib.contextmanager
def forward_signals() -> Iterator[list[int]]:
    """Passes the signals that have stopped a run in this block on to the script's own handlers.

    This happens after the block, because a handler may exit. A Ctrl-C is meant only for the run.

    Yields:
      A list that afterwards has the signals without a handler, which would have ended this process.
    """
    _missed_signals.clear()
    unhandled_signals: list[int] = []
    yield unhandled_signals

    numbers = dict.fromkeys(_missed_signals)
    _missed_signals.clear()
    for number in numbers:
        handler = signal.getsignal(number)
        if handler == signal.SIG_DFL:
            unhandled_signals.append(number)
        elif number != signal.SIGINT and callable(handler):
            handler(number, inspect.currentframe())


@contextlib.contextmanager
def end_script_if_stopped() -> Iterator[None]:
    """`forward_signals` for a script, whose next lines must not take a stopped run for a finished one.

    Raises:
      SystemExit: in all processes, with `protocol.RESTART`, if one has no handler for its signal.
    """
    with forward_signals() as unhandled_signals:
        yield

    numbers = list(
        itertools.chain(*filter(None, coordinator.all_gather_json("stops", unhandled_signals)))
    )
    if not numbers:
        return
    if coordinator.is_first():
        name = signal.Signals(numbers[0]).name
        message = f"{name} arrived during training: the run is saved, and the script ends here"
        terminal.print_line(message, sys.stderr)
    raise SystemExit(protocol.RESTART)
