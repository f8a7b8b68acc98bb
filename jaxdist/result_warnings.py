"""Warns of whatever affects a result, and collects these warnings for the record of a run."""

import contextlib
import contextvars
import warnings
from collections.abc import Callable, Iterator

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

_own_listener = contextvars.ContextVar[Listener | None]("listener", default=None)
# Threads that a run starts, such as those that load data, do not inherit its context.
_all_listeners: list[Listener] = []


def warn(message: str, *, stacklevel: int = 1) -> None:
    """Issues a `ResultWarning`, and tells the current run of it, whatever Python's filters are."""
    own_listener = _own_listener.get()
    listeners = [own_listener] if own_listener else list(_all_listeners)
    for listener in listeners:
        listener(message)
    warnings.warn(message, ResultWarning, stacklevel=stacklevel + 1)


@contextlib.contextmanager
def listen(listener: Listener) -> Iterator[None]:
    """Calls `listener(message)` for each result warning of the block."""
    token = _own_listener.set(listener)
    _all_listeners.append(listener)
    try:
        yield
    finally:
        _all_listeners.remove(listener)
        _own_listener.reset(token)
