"""A function of the user asks for the step number by a parameter `step`."""

import inspect
from functools import partial
from typing import Any

from jaxdist.utils.result_warnings import warn


def takes_step(function: Any, *, after: int = 3) -> bool:
    """Whether a function has that parameter after so many others; a loss has three.

    That of a loss must have no default, because a loss of an earlier release may mean a step size by it.

    >>> takes_step(lambda w, x, key, step: 0), takes_step(lambda w, x, key, step=0.1: 0)
    (True, False)
    """
    for position, parameter in enumerate(_parameters(function)):
        if parameter.name == "step":
            is_further = position >= after or parameter.kind == parameter.KEYWORD_ONLY
            may_be_step_size = after >= 3 and parameter.default is not parameter.empty
            return is_further and not may_be_step_size
    return False


def at_step(function: Any, step: Any, *, after: int = 3) -> Any:
    """The function with the step filled in, if it asks for one."""
    return partial(function, step=step) if takes_step(function, after=after) else function


def warn_of_default(loss: Any) -> None:
    """Warns of a parameter `step` whose default looks like a step number, and not like a step size."""
    if isinstance(loss, partial) and "step" in loss.keywords:
        return
    for x in _parameters(loss)[3:]:
        if x.name == "step" and (x.default is None or isinstance(x.default, int)):
            warn(
                f"the loss has the parameter step={x.default}, which keeps this value in every step; remove "
                "the default to get the number of steps taken so far, or rename the parameter",
                stacklevel=4,
            )


def _parameters(function: Any) -> list[inspect.Parameter]:
    try:
        return [*inspect.signature(function).parameters.values()]
    except (TypeError, ValueError):
        return []
