"""A function of the user asks for the step number by a parameter `step`."""

import inspect
from functools import partial
from typing import Any


def takes_step(function: Any, *, after: int = 3) -> bool:
    """Whether a function has that parameter after so many others; a loss has three.

    That of a loss must have no default, because a loss of an earlier release may mean a step size by it.

    >>> takes_step(lambda w, x, key, step: 0), takes_step(lambda w, x, key, step=0.1: 0)
    (True, False)
    """
    try:
        parameters = [*inspect.signature(function).parameters.values()]
    except (TypeError, ValueError):
        return False
    return any(
        x.name == "step"
        and (x.default is x.empty or after < 3)
        and (i >= after or x.kind == x.KEYWORD_ONLY)
        for i, x in enumerate(parameters)
    )


def at_step(function: Any, step: Any, *, after: int = 3) -> Any:
    """The function with the step filled in, if it asks for one."""
    return partial(function, step=step) if takes_step(function, after=after) else function
