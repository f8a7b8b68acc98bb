"""Tools for wrappers, which make an algorithm from another one."""

import functools
from collections.abc import Callable
from typing import Any, Concatenate

from jaxdist.algorithms.base import Algorithm, MeanReadout, MeanUpdate, State
from jaxdist.type_aliases import Params

Change = Callable[[Algorithm], Algorithm]


def lift_algorithm(
    algorithm: Algorithm,
    unwrap: Callable[[State], State],
    *,
    after_step: Callable[[State, State], State],
    after_resize: Callable[[State, State, State], State],
) -> Algorithm:
    """Lifts an algorithm to a larger state that contains its own; the caller sets `init` and `outer_step`.

    Args:
      algorithm: any algorithm.
      unwrap: returns the state of the algorithm, given the larger one.
      after_step: `after_step(state, new)` -> the next larger state, given the algorithm's own after `update`.
      after_resize: `after_resize(state, fresh, new)` -> the same after `Resize.rule`.
    """
    mean_update = algorithm.update if isinstance(algorithm.update, MeanUpdate) else None
    step = mean_update.step if mean_update else algorithm.update
    resize = algorithm.resize

    def update(grads: Params, state: State, **extra_args: Any) -> State:
        new = step(grads, unwrap(state), **extra_args)
        return after_step(state, new)

    def resize_state(state: State, fresh: State) -> State:
        assert resize is not None
        new = resize.rule(unwrap(state), unwrap(fresh))
        return after_resize(state, fresh, new)

    def lift(function: Callable[[State], Any] | None) -> Any:
        if function is None:
            return None
        if isinstance(function, MeanReadout):
            return MeanReadout(lift(function.read), lift(function.term))
        return lambda state: function(unwrap(state))

    return algorithm._replace(
        update=mean_update._replace(step=update) if mean_update else update,
        resize=resize._replace(rule=resize_state) if resize else None,
        outer_step=None,
        gradient_at=lift(algorithm.gradient_at),
        readout=lift(algorithm.readout),
        evaluated_at=lift(algorithm.evaluated_at),
        active=lift(algorithm.active),
        alive=lift(algorithm.alive),
        report=lift(algorithm.report),
        restart_at=lift(algorithm.restart_at),
    )


def wrapper[**P](
    not_joint: str = "",
) -> Callable[
    [Callable[Concatenate[Algorithm, P], Algorithm]], Callable[Concatenate[Algorithm, P], Algorithm]
]:
    """Decorates a public wrapper, so that `change_innermost` can rebuild it around a changed algorithm.

    Args:
      not_joint: why the sites of `jd.Joint` cannot run the result; empty if the wrapper decides that itself.
    """

    def decorate(function: Any) -> Any:
        @functools.wraps(function)
        def wrap(algorithm: Algorithm, *args: Any, **options: Any) -> Algorithm:
            result = function(algorithm, *args, **options)

            def rebuild(change: Change) -> Algorithm:
                return wrap(change_innermost(algorithm, change), *args, **options)

            features = result.features._replace(
                rebuild=rebuild, is_builtin=algorithm.features.is_builtin
            )
            if not not_joint:
                return result._replace(features=features)
            return result._replace(outer_step=None, features=features._replace(not_joint=not_joint))

        return wrap

    return decorate


def change_innermost(algorithm: Algorithm, change: Change) -> Algorithm:
    """Applies a change inside all wrappers of an algorithm, and wraps the result in the same way."""
    rebuild = algorithm.features.rebuild
    return change(algorithm) if rebuild is None else rebuild(change)
