"""A function of the user that a run calls with the model every n steps."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_function, check_period


class Callback(NamedTuple):
    """Calls a Python function with the model during a run; pass it in `Experiment(callbacks=[...])`.

    All processes call it, before the evaluation and the checkpoint of that step. A run that resumes after a
    crash repeats the calls since its last checkpoint.

    Attributes:
      function: `function(model, step)` gets the readout, and cannot change the training. It returns None, or
        a dict of numbers, which are recorded as `callback.NAME`.
      every: steps between two calls.

    Example:
      >>> Callback(lambda model, step: print(step), every=100).every
      100
    """

    function: Callable[[Any, int], Mapping[str, Any] | None]
    every: int


def check_callbacks(callbacks: Any) -> tuple[Callback, ...]:
    """Checks `Experiment.callbacks`, and returns them in a tuple."""
    if not isinstance(callbacks, tuple | list) or not all(
        isinstance(x, Callback) for x in callbacks
    ):
        raise Refused(
            f"callbacks={callbacks!r}: expected a list of jd.Callback; write "
            "callbacks=[jd.Callback(function, every=100)]"
        )
    for callback in callbacks:
        check_function("function", callback.function, "model", "step", of="of a callback")
    return tuple(x._replace(every=check_period("every", x.every)) for x in callbacks)
