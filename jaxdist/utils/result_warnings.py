"""Warns of whatever affects a result, and collects these warnings for the record of a run."""

import contextlib
import contextvars
import inspect
import threading
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.type_aliases import Log
from jaxdist.utils.terminal import printable

Listener = Callable[[str], None]


class ResultWarning(UserWarning):
    """Something affects the result, and may not be what you meant: for example, data or steps are left out.

    It is an ordinary Python warning, so neither `log=` nor `verbose=False` silences it. A run also keeps it
    in its `experiment.json`, and repeats it in its last lines. To stop at every such warning, write
    `warnings.simplefilter("error", jd.ResultWarning)`.

    >>> import jaxdist as jd
    >>> issubclass(jd.ResultWarning, UserWarning)
    True
    """


ResultWarning.__module__ = "jaxdist"


class WarningMessage(str):
    """A message that `route_warnings` issues as a warning. It is for code that does no I/O itself."""


_own_listener = contextvars.ContextVar[Listener | None]("listener", default=None)
_is_ignoring = contextvars.ContextVar("is_ignoring", default=False)
# Python's filters belong to all threads, and two blocks that overlap would leave them changed for good.
_filter_lock = threading.RLock()
# Threads that a run starts, such as those that load data, do not inherit its context.
_all_listeners: list[Listener] = []


def warn(message: str, *, stacklevel: int | None = None) -> None:
    """Issues a `ResultWarning`, and tells the current run of it, whatever Python's filters are.

    Without `stacklevel`, the warning points to the line that has called jaxdist.
    """
    if _is_ignoring.get():
        return
    own_listener = _own_listener.get()
    listeners = [own_listener] if own_listener else list(_all_listeners)
    for listener in listeners:
        listener(message)
    level = _count_own_frames() if stacklevel is None else stacklevel + 1
    warnings.warn(message, ResultWarning, stacklevel=level)


def _count_own_frames() -> int:
    """The number of frames on top of the stack that belong to jaxdist, including this one."""
    frame = inspect.currentframe()
    count = 0
    while frame and frame.f_globals.get("__name__", "").startswith(("jaxdist.", "contextlib")):
        frame = frame.f_back
        count += 1
    return count


def route_warnings(log: Log) -> Log:
    """Returns a function that issues each `WarningMessage` as a warning, and logs any other message."""

    def route(message: str) -> None:
        if isinstance(message, WarningMessage):
            warn(str(message))
        else:
            log(message)

    return route


@contextlib.contextmanager
def ignore_warnings() -> Iterator[None]:
    """Neither shows nor records the warnings of a block, which traces something that will not run."""
    token = _is_ignoring.set(True)
    try:
        with _filter_lock, warnings.catch_warnings(action="ignore"):
            warnings.simplefilter(
                "default", ResultWarning
            )  # Those of other threads are still shown.
            yield
    finally:
        _is_ignoring.reset(token)


@contextlib.contextmanager
def show_as_lines() -> Iterator[None]:
    """Shows the result warnings of a block without a line of code, which a command's user has not written."""
    format_others = warnings.formatwarning

    def format_warning(message: Any, category: type[Warning], *location: Any, **line: Any) -> str:
        if issubclass(category, ResultWarning):
            return f"warning: {printable(str(message))}\n"
        return format_others(message, category, *location, **line)

    warnings.formatwarning = format_warning
    try:
        yield
    finally:
        warnings.formatwarning = format_others


@contextlib.contextmanager
def report_to(listener: Listener) -> Iterator[None]:
    """Calls `listener(message)` for each result warning of the block."""
    token = _own_listener.set(listener)
    _all_listeners.append(listener)
    try:
        yield
    finally:
        _all_listeners.remove(listener)
        _own_listener.reset(token)
