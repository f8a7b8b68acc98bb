"""Tools for wrappers, which make an algorithm from another one."""

import functools
from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec

from jaxdist.algorithms.base import Algorithm, MeanReadout, MeanUpdate, State

P = ParamSpec("P")
Change = Callable[[Algorithm], Algorithm]


def wrapped(
    algorithm: Algorithm,
    inside: Callable[[State], State],
    *,
    stepped: Callable[[State, State], State],
    resized: Callable[[State, State, State], State],
) -> Algorithm:
    """Lifts an algorithm to a larger state that contains its own; the caller sets `init` and `outer_step`.

    Args:
      algorithm: any algorithm.
      inside: returns the state of the algorithm, given the larger one.
      stepped: `stepped(state, new)` -> the next larger state, given the algorithm's own after `update`.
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
        if isinstance(function, MeanReadout):
            return MeanReadout(*map(of_inside, function))
        return function and (lambda state: function(inside(state)))

    names = "gradient_at", "readout", "evaluated_at", "active", "alive", "report", "restart_at"
    return algorithm._replace(
        update=by_mean._replace(step=update) if by_mean else update,
        resize=resize and resize._replace(rule=rule),
        outer_step=None,
        **{name: of_inside(getattr(algorithm, name)) for name in names},
    )


def wrapper(
    not_joint: str = "",
) -> Callable[
    [Callable[Concatenate[Algorithm, P], Algorithm]], Callable[Concatenate[Algorithm, P], Algorithm]
]:
    """Decorates a public wrapper, so that `innermost` can rebuild it around a changed algorithm.

    Args:
      not_joint: why the sites of `jd.Joint` cannot run the result; empty if the wrapper decides that itself.
    """

    def decorated(function: Any) -> Any:
        @functools.wraps(function)
        def wrap(algorithm: Algorithm, *args: Any, **options: Any) -> Algorithm:
            made = function(algorithm, *args, **options)

            def rebuild(change: Change) -> Algorithm:
                return wrap(innermost(algorithm, change), *args, **options)

            if not not_joint:
                return made._replace(features=made.features._replace(rebuild=rebuild))
            features = made.features._replace(rebuild=rebuild, not_joint=not_joint)
            return made._replace(outer_step=None, features=features)

        return wrap

    return decorated


def innermost(algorithm: Algorithm, change: Change) -> Algorithm:
    """Applies a change inside all wrappers of an algorithm, and wraps the result in the same way."""
    rebuild = algorithm.features.rebuild
    return change(algorithm) if rebuild is None else rebuild(change)
