"""Lets the first process do something for all, such as reading a shared file or issuing a warning."""

from collections.abc import Callable
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator, keepalive
from jaxdist.utils.result_warnings import warn


def on_first_process(
    heartbeat: Callable[[], None], function: Callable[[], Any], tells: list[Any] | None = None
) -> Any:
    """Calls a function in process 0, and broadcasts its result or its `Refused`.

    The keepalive callback is stored in `tells`, so that the function can report progress to the waiting
    processes.
    """
    others, result, refused = keepalive.exchange("inputs", heartbeat), None, None
    others.collect(None)
    if tells is not None:
        tells[:] = [others.tell]
    try:
        result = function() if coordinator.is_first() else None
    except Refused as error:
        refused = error
    result = others.announce(result)
    with barriers.refusing_together("inputs"):
        if refused:
            raise refused
    return result


def warn_in_first_process(message: str) -> None:
    """Issues a result warning of something that all processes notice, so that it is shown once."""
    if coordinator.is_first():
        warn(message)
