"""Lets the first process do something for all, such as reading a shared file or issuing a warning."""

from collections.abc import Callable
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator, keepalive
from jaxdist.utils.result_warnings import warn


def on_first_process(
    heartbeat: Callable[[], None],
    function: Callable[[], Any],
    progress_callbacks: list[Callable[[], None]] | None = None,
) -> Any:
    """Calls a function in process 0, and broadcasts its result or its `Refused`.

    The keepalive callback is stored in `progress_callbacks`, so that the function can report progress to
    the waiting processes.
    """
    exchange = keepalive.begin_exchange("inputs", heartbeat)
    exchange.collect(None)
    if progress_callbacks is not None:
        progress_callbacks[:] = [exchange.report_progress]

    result = None
    refusal = None
    try:
        if coordinator.is_first():
            result = function()
    except Refused as error:
        refusal = error

    # The others wait for this message, so it is sent even after a refusal.
    result = exchange.announce(result)
    with barriers.share_refusal("inputs"):
        if refusal:
            raise refusal
    return result


def warn_in_first_process(message: str) -> None:
    """Issues a result warning of something that all processes notice, so that it is shown once."""
    if coordinator.is_first():
        warn(message)
