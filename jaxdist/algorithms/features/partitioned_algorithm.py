"""Runs any algorithm on a model of which some arrays are frozen or mutable."""

import contextlib
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import (
    SplitModel,
    other_views,
    split,
    trained_part,
    views_with_gaps,
)
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import Algorithm, BytesOfModel, OuterStep, State
from jaxdist.algorithms.features import aggregates, lags
from jaxdist.algorithms.features.partition import (
    LocalEntries,
    SharedEntries,
    carried_keys,
    float_names,
    inner_state,
    named_floats,
    shared_and_local,
    with_inner_state,
)
from jaxdist.algorithms.features.wrapping import wrapped
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import widened


def with_untrained(algorithm: Algorithm, untrained: Untrained) -> Algorithm:
    """Keeps the frozen and the mutable arrays of a model next to the state of an algorithm.

    Its `init` takes the model. Where that is a pytree of trained arrays, states are those of the algorithm
    itself. `compose` reads models from its state.
    """

    def for_algorithm(model: Params) -> Params:
        """`with_personal` needs to know which of the trained arrays are personal."""
        return model if untrained.personal else trained_part(model)

    def start(model: Params) -> State:
        state = algorithm.init(for_algorithm(model))
        if not isinstance(model, SplitModel) or model.layout.is_whole:
            return state
        has_ema = algorithm.features.decay is not None
        return _with_entries(state, model, average=untrained.average, has_ema=has_ema)

    def bytes_of_model(params: Params) -> Callable[[int], int]:
        assert declared is not None
        model = split(params, untrained)
        mutable = model.parts()[2] if isinstance(model, SplitModel) else {}
        means = aggregates.bytes_over_workers(
            shared_and_local(mutable, untrained.average)[0],
            is_robust=algorithm.features.is_robust,
            idle=bool(algorithm.active),
        )
        of_trained = partial(declared, for_algorithm(model))
        return lambda step: of_trained(step) + means

    declared, named = algorithm.bytes_per_step, bool(untrained.mutable or untrained.frozen)
    return wrapped(algorithm, inner_state, stepped=with_inner_state, resized=_resized)._replace(
        init=lambda params: _initial(start, split(params, untrained), algorithm),
        bytes_per_step=None if declared is None else BytesOfModel(bytes_of_model),
        rooms=(SharedEntries, LocalEntries) if algorithm.rooms and named else algorithm.rooms,
        outer_step=algorithm.outer_step and algorithm.outer_step.lifted(_outer_step),
    )


def _with_entries(state: State, model: SplitModel, *, average: bool, has_ema: bool) -> State:
    """The first state of an algorithm, with the untrained arrays of a model."""
    layout, (_, frozen, mutable) = model.layout, model.parts()
    common, each = shared_and_local(mutable, average)
    changes = {
        name: jnp.zeros_like(jax.random.key_data(model.arrays[i]))
        for i, name in carried_keys(layout, layout.mutable.arrays(common)).items()
    }
    shared, local = (
        lags.zeros(named_floats(layout, x)) if has_ema else None for x in (common, each)
    )
    return State(
        state.step,
        SharedEntries(state.shared, frozen, common, layout, shared),
        LocalEntries(state.local, *worker.vary((each, changes, local))),
    )


def _resized(state: State, fresh: State, new: State) -> State:
    """Every new worker begins with the aggregate of the mutable arrays, and of their EMA."""
    if not isinstance(fresh.shared, SharedEntries):
        return new
    shared = fresh.shared._replace(lags=state.shared.lags)
    local = fresh.local._replace(lags=resize_rules.averaged(state.local.lags, fresh.local.lags))
    return with_inner_state(State(new.step, shared, local), new)


def _initial(start: Callable[[Params], State], model: Params, algorithm: Algorithm) -> State:
    """The initial state, with the trained arrays in a pytree that the masks of the optimizer fit."""
    try:
        return start(model)
    except Refused:
        raise
    except (ValueError, TypeError, AttributeError, LookupError) as error:
        for other in itertools.chain(other_views(model), views_with_gaps(model)):
            with contextlib.suppress(ValueError, TypeError, AttributeError, LookupError):
                return start(other)
        if not isinstance(model, SplitModel):
            raise
        fix = "write optax.adamw(0.001, mask=jd.select(model, mask)), or jd.select(model, '**/kernel')"
        if not isinstance(error, ValueError) or not _can_train(algorithm, model.tree):
            error.add_note(f"If a mask of the optimizer does not fit the trained arrays, {fix}")
            raise
        raise Refused(
            "the optimizer has a mask or labels for all parameters, but gets only those that are trained: "
            f"expected a function, which is called with these; {fix}"
        ) from error


def _can_train(algorithm: Algorithm, params: Params) -> bool:
    """Whether the algorithm could train all parameters."""
    try:
        algorithm.init(jax.tree.map(lambda x: jnp.zeros(jnp.shape(x)), params))
    except Exception:
        return False
    return True


def _changing(function: Callable[..., State]) -> Callable[..., State]:
    """A function `(anything, state) -> State` of an algorithm, for states with untrained arrays."""

    def changed(first: PyTree, state: State, **given: Any) -> State:
        return with_inner_state(state, function(first, inner_state(state), **given))

    return changed


class WithStatistics(NamedTuple):
    """What sites exchange or have in common after an outer step, if their workers have mutable arrays.

    Attributes:
      algorithm: the value of the wrapped algorithm.
      statistics: the floating-point mutable arrays, and then the lags of their EMA.
    """

    algorithm: PyTree
    statistics: list[jax.Array]


def _outer_step(outer: OuterStep) -> OuterStep:
    """The outer step of an algorithm, for states with untrained arrays.

    The readout has the mean of a mutable array over all workers. A site knows only its own workers,
    so at an outer step they all continue from the mean over the workers of all sites.
    """

    def with_statistics(
        function: Callable[[State], PyTree], *, mean: bool
    ) -> Callable[[State], PyTree]:
        def both(state: State) -> PyTree:
            result, statistics = function(inner_state(state)), _statistics(state)
            if not jax.tree.leaves(statistics):
                return result
            return WithStatistics(result, (_mean if mean else widened)(worker.vary(statistics)))

        return both

    def advance(agreed: PyTree, step: jax.Array) -> PyTree:
        if not isinstance(agreed, WithStatistics):
            return outer.advance(agreed, step)
        return agreed._replace(algorithm=outer.advance(agreed.algorithm, step))

    def step(mean: PyTree, agreed: PyTree) -> PyTree:
        if not isinstance(mean, WithStatistics):
            return outer.step(mean, agreed)
        new = jax.tree.map(_finite_or, mean.statistics, agreed.statistics)
        return WithStatistics(outer.step(mean.algorithm, agreed.algorithm), new)

    def restart(agreed: PyTree, state: State) -> State:
        if not isinstance(agreed, WithStatistics):
            return _changing(outer.restart)(agreed, state)
        return _with_statistics(
            _changing(outer.restart)(agreed.algorithm, state), agreed.statistics
        )

    return outer._replace(
        update=_changing(outer.update),
        displacement=with_statistics(outer.displacement, mean=False),
        agreed=with_statistics(outer.agreed, mean=True),
        step=step,
        advance=advance,
        restart=restart,
        schedules=lambda state: outer.schedules(inner_state(state)),
        with_schedules=_changing(outer.with_schedules),
    )


def _finite_or(mean: jax.Array, old: jax.Array) -> jax.Array:
    """The mean where it is finite, else the old value: the mean of a mask may be infinite or overflow."""
    return jnp.where(jnp.isfinite(mean), mean.astype(old.dtype), old)


def _mean(statistics: list[Any]) -> list[Any]:
    """The mean over the workers of a site, or else the value of its first worker."""
    is_first = worker.index() == 0
    first = worker.sum(
        jax.tree.map(lambda x: jnp.where(is_first, x, jnp.zeros_like(x)), statistics)
    )
    return jax.tree.map(_finite_or, reduction.mean(statistics), first)


def _statistics(state: State) -> list[Any]:
    """The mutable arrays that sites exchange; None for plain NNX attributes, which are tables and masks."""
    if not isinstance(state.shared, SharedEntries):
        return []
    layout, values, of_ema = state.shared.layout, [], []
    for part in state.local, state.shared:
        arrays = layout.mutable.arrays(part.mutable)
        for i, name in float_names(layout, part.mutable).items():
            is_plain = layout.entries[i].is_plain
            values.append(None if is_plain else arrays[i])
            of_ema += [None if is_plain else part.lags[name]] if part.lags else []
    return [*values, *of_ema]


def _with_statistics(state: State, statistics: list[Any]) -> State:
    """The state with other `_statistics`."""
    layout, parts = state.shared.layout, (state.local, state.shared)
    names = [float_names(layout, part.mutable) for part in parts]
    count = sum(map(len, names))
    values, of_ema, new = iter(statistics[:count]), iter(statistics[count:]), []
    for part, floats, typed in zip(parts, names, (worker.vary, lambda x: x), strict=True):
        arrays = {i: typed(x) for i in floats if (x := next(values)) is not None}
        mutable = layout.mutable.of(layout.mutable.arrays(part.mutable) | arrays)
        new.append(part._replace(mutable=mutable))
        if part.lags:
            moved = {name: typed(x) for name in floats.values() if (x := next(of_ema)) is not None}
            new[-1] = new[-1]._replace(lags=part.lags | moved)
    return State(state.step, new[1], new[0])
