"""Runs a method on states that hold its own state, and more."""

from collections.abc import Callable
from typing import Any

from jaxdist.algorithms.base import Algorithm, MeanUpdate, State


def wrapped(
    algorithm: Algorithm,
    inside: Callable[[State], State],
    *,
    stepped: Callable[[State, State], State],
    resized: Callable[[State, State, State], State],
) -> Algorithm:
    """The algorithm with every function of a state taking the larger one; `init` is left to the caller.

    Args:
      algorithm: the method.
      inside: the state of the method, from the larger one.
      stepped: `stepped(state, new)` -> the next larger state, given the method's own after `update`.
      resized: `resized(state, fresh, new)` -> the same after `Resize.rule`.
    """
    by_mean = algorithm.update if isinstance(algorithm.update, MeanUpdate) else None
    step, resize = by_mean.step if by_mean else algorithm.update, algorithm.resize

    def update(grads: Any, state: State, **given: Any) -> State:
        return stepped(state, step(grads, inside(state), **given))

    def rule(state: State, fresh: State) -> State:
        assert resize is not None
        return resized(state, fresh, resize.rule(inside(state), inside(fresh)))

    def of_inside(function: Callable[[State], Any] | None) -> Any:
        return function and (lambda state: function(inside(state)))

    names = "gradient_at", "readout", "evaluated_at", "active", "alive", "report", "restart_at"
    return algorithm._replace(
        update=by_mean._replace(step=update) if by_mean else update,
        resize=resize and resize._replace(rule=rule),
        **{name: of_inside(getattr(algorithm, name)) for name in names},
    )
