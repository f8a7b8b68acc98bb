"""Runs any algorithm on a model of which some arrays are frozen or mutable."""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import (
    SplitModel,
    get_trained_part,
    make_other_views,
    make_views_with_gaps,
    split,
)
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import Algorithm, BytesOfModel, MeanUpdate, OuterStep, State
from jaxdist.algorithms.features import aggregates, lags
from jaxdist.algorithms.features.changed_params import holds_params, move_to_params, project_params
from jaxdist.algorithms.features.loss_scale import get_loss_scale, with_loss_scale
from jaxdist.algorithms.features.partition import (
    LocalEntries,
    SharedEntries,
    find_carried_keys,
    float_names,
    inner_state,
    named_floats,
    split_shared_and_local,
    with_inner_state,
)
from jaxdist.algorithms.features.wrapping import lift_algorithm
from jaxdist.algorithms.optax_tools.mask_views import choose_view
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast


def with_untrained(algorithm: Algorithm, untrained: Untrained) -> Algorithm:
    """Keeps the frozen and the mutable arrays of a model next to the state of an algorithm.

    Its `init` takes the model. Where that is a pytree of trained arrays, states are those of the algorithm
    itself. `compose` reads models from its state. Its `update` also takes the functions `write` and
    `project`, which change the trained arrays before and after that of the algorithm.
    """

    def select_params(model: Params) -> Params:
        """`with_personal` needs to know which of the trained arrays are personal."""
        return model if untrained.personal else get_trained_part(model)

    def start(model: Params) -> State:
        state = algorithm.init(select_params(model))
        if not isinstance(model, SplitModel) or model.layout.is_whole:
            return state
        has_ema = algorithm.features.decay is not None
        return _add_untrained(state, model, average=untrained.average, has_ema=has_ema)

    def prepare_bytes(params: Params) -> Callable[[int], int]:
        assert algorithm.bytes_per_step is not None
        model = split(params, untrained)
        mutable = {}
        if isinstance(model, SplitModel):
            _, _, mutable = model.parts()
        shared_mutable, _ = split_shared_and_local(mutable, untrained.average)
        mutable_bytes = aggregates.count_combine_bytes(
            shared_mutable, is_robust=algorithm.features.is_robust, idle=bool(algorithm.active)
        )
        trained_bytes = partial(algorithm.bytes_per_step, select_params(model))
        return lambda step: trained_bytes(step) + mutable_bytes

    state_types = algorithm.rooms
    if state_types and (untrained.mutable or untrained.frozen):
        state_types = SharedEntries, LocalEntries

    changing = algorithm._replace(update=_make_changing_update(algorithm, untrained))
    lifted = lift_algorithm(
        changing, inner_state, after_step=with_inner_state, after_resize=_resize
    )
    return lifted._replace(
        init=lambda params: _init_with_fitting_view(start, split(params, untrained), algorithm),
        bytes_per_step=BytesOfModel(prepare_bytes) if algorithm.bytes_per_step else None,
        rooms=state_types,
        features=algorithm.features._replace(rebuild=None),
        outer_step=algorithm.outer_step.lifted(_lift_outer_step) if algorithm.outer_step else None,
    )


def _make_changing_update(algorithm: Algorithm, untrained: Untrained) -> Callable[..., State]:
    """The `update` of an algorithm with the arguments `write` and `project`."""
    mean_update = algorithm.update if isinstance(algorithm.update, MeanUpdate) else None
    step = mean_update.step if mean_update else algorithm.update
    without_rounds = algorithm._replace(synchronization=None)
    if untrained.personal:  # Its global model and its EMA lack the personal arrays.
        without_ema = algorithm.features._replace(decay=None)
        without_rounds = without_rounds._replace(features=without_ema)
        algorithm = without_rounds

    def update(
        grads: Params,
        state: State,
        *,
        write: Callable[[Params], Params] | None = None,
        project: Callable[[Params], Params] | None = None,
        **extra_args: Any,
    ) -> State:
        if write is not None or project is not None:
            _check_holds_params(algorithm, state)
        if write is not None:  # It is local progress, because sites have to keep one global model.
            state = move_to_params(without_rounds, state, write(algorithm.gradient_at(state)))
        state = step(grads, state, **extra_args)
        return state if project is None else project_params(algorithm, state, project)

    return mean_update._replace(step=update) if mean_update else update


def _check_holds_params(algorithm: Algorithm, state: State) -> None:
    if not holds_params(algorithm, state):
        raise Refused(
            f"the model changes its own weights, by a write or a constraint, but {algorithm.name} computes "
            "them from its state: expected an algorithm that stores them, such as jd.all_reduce or jd.diloco"
        )


def _add_untrained(state: State, model: SplitModel, *, average: bool, has_ema: bool) -> State:
    """The first state of an algorithm, with the untrained arrays of a model."""
    layout = model.layout
    _, frozen, mutable = model.parts()
    shared_mutable, local_mutable = split_shared_and_local(mutable, average)
    key_changes = {
        name: jnp.zeros_like(jax.random.key_data(model.arrays[i]))
        for i, name in find_carried_keys(layout, layout.mutable.arrays(shared_mutable)).items()
    }

    shared_lags = None
    local_lags = None
    if has_ema:
        shared_lags = lags.init(named_floats(layout, shared_mutable))
        local_lags = lags.init(named_floats(layout, local_mutable))

    shared = SharedEntries(state.shared, frozen, shared_mutable, layout, shared_lags)
    local = LocalEntries(state.local, *worker.vary((local_mutable, key_changes, local_lags)))
    return State(state.step, shared, local)


def _resize(state: State, fresh: State, new: State) -> State:
    """New workers begin with the aggregate of the mutable arrays and their EMA, and the lowest scale."""
    old_scale = get_loss_scale(state)
    new_scale = get_loss_scale(fresh)
    if old_scale is not None and new_scale is not None:
        scale = jax.tree.map(lambda old, zeros: zeros + old.min(), old_scale, new_scale)
        fresh = with_loss_scale(fresh, scale)
    if not isinstance(fresh.shared, SharedEntries):
        return with_inner_state(fresh, new)
    shared = fresh.shared._replace(lags=state.shared.lags)
    local = fresh.local._replace(
        lags=resize_rules.average_workers(state.local.lags, fresh.local.lags)
    )
    return with_inner_state(State(new.step, shared, local), new)


def _init_with_fitting_view(
    start: Callable[[Params], State], model: Params, algorithm: Algorithm
) -> State:
    """The initial state, with the trained arrays in a pytree that the masks of the optimizer fit."""
    try:
        return start(choose_view(algorithm.inner, model))
    except Refused:
        raise
    except (ValueError, TypeError, AttributeError, LookupError) as error:
        for view in itertools.chain(make_other_views(model), make_views_with_gaps(model)):
            with contextlib.suppress(ValueError, TypeError, AttributeError, LookupError):
                return start(view)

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


def _lift_transition(function: Callable[..., State]) -> Callable[..., State]:
    """A function `(anything, state) -> State` of an algorithm, for states with untrained arrays."""

    def transition(argument: PyTree, state: State, **extra_args: Any) -> State:
        return with_inner_state(state, function(argument, inner_state(state), **extra_args))

    return transition


class WithStatistics(NamedTuple):
    """What sites exchange or have in common after an outer step, if their workers have mutable arrays.

    Attributes:
      algorithm: the value of the wrapped algorithm.
      statistics: the floating-point mutable arrays, and then the lags of their EMA.
    """

    algorithm: PyTree
    statistics: list[jax.Array]


def _lift_outer_step(outer: OuterStep) -> OuterStep:
    """The outer step of an algorithm, for states with untrained arrays.

    The readout has the mean of a mutable array over all workers. A site knows only its own workers,
    so at an outer step they all continue from the mean over the workers of all sites.
    """

    def attach_statistics(
        value: PyTree, state: State, convert: Callable[[PyTree], PyTree]
    ) -> PyTree:
        statistics = _get_statistics(state)
        if not jax.tree.leaves(statistics):
            return value
        return WithStatistics(value, convert(worker.vary(statistics)))

    def displacement(state: State) -> PyTree:
        return attach_statistics(outer.displacement(inner_state(state)), state, upcast)

    def agreed(state: State) -> PyTree:
        return attach_statistics(outer.agreed(inner_state(state)), state, _average_in_site)

    def advance(agreed: PyTree, step: jax.Array) -> PyTree:
        if not isinstance(agreed, WithStatistics):
            return outer.advance(agreed, step)
        return agreed._replace(algorithm=outer.advance(agreed.algorithm, step))

    def step(mean: PyTree, agreed: PyTree) -> PyTree:
        if not isinstance(mean, WithStatistics):
            return outer.step(mean, agreed)
        statistics = jax.tree.map(_finite_or, mean.statistics, agreed.statistics)
        return WithStatistics(outer.step(mean.algorithm, agreed.algorithm), statistics)

    def restart(agreed: PyTree, state: State) -> State:
        restart_inner = _lift_transition(outer.restart)
        if not isinstance(agreed, WithStatistics):
            return restart_inner(agreed, state)
        state = restart_inner(agreed.algorithm, state)
        return _replace_statistics(state, agreed.statistics)

    return outer._replace(
        update=_lift_transition(outer.update),
        displacement=displacement,
        agreed=agreed,
        step=step,
        advance=advance,
        restart=restart,
        schedules=lambda state: outer.schedules(inner_state(state)),
        with_schedules=_lift_transition(outer.with_schedules),
        note_sent=lambda state: with_inner_state(state, outer.note_sent(inner_state(state))),
    )


def _finite_or(mean: jax.Array, old: jax.Array) -> jax.Array:
    """The mean where it is finite, else the old value: the mean of a mask may be infinite or overflow."""
    return jnp.where(jnp.isfinite(mean), mean.astype(old.dtype), old)


def _average_in_site(statistics: list[Any]) -> list[Any]:
    """The mean over the workers of a site, or else the value of its first worker."""
    is_first = worker.index() == 0
    first = worker.sum(
        jax.tree.map(lambda x: jnp.where(is_first, x, jnp.zeros_like(x)), statistics)
    )
    return jax.tree.map(_finite_or, reduction.mean(statistics), first)


def _get_statistics(state: State) -> list[Any]:
    """The mutable arrays that sites exchange; None for plain NNX attributes, which are tables and masks."""
    if not isinstance(state.shared, SharedEntries):
        return []

    layout = state.shared.layout
    values = []
    ema_lags = []
    for part in state.local, state.shared:
        arrays = layout.mutable.arrays(part.mutable)
        for i, name in float_names(layout, part.mutable).items():
            is_plain = layout.entries[i].is_plain
            values.append(None if is_plain else arrays[i])
            if part.lags:
                ema_lags.append(None if is_plain else part.lags[name])
    return [*values, *ema_lags]


def _replace_statistics(state: State, statistics: list[Any]) -> State:
    """Puts arrays in the order of `_get_statistics` back into a state. None keeps the old array."""
    layout = state.shared.layout
    count = sum(len(float_names(layout, part.mutable)) for part in (state.local, state.shared))
    values = iter(statistics[:count])
    ema_lags = iter(statistics[count:])

    def fill(part: LocalEntries | SharedEntries) -> LocalEntries | SharedEntries:
        def take(source: Iterator[jax.Array | None], old: jax.Array) -> jax.Array:
            new = next(source)
            if new is None:
                return old
            return worker.vary(new) if part is state.local else new

        names = float_names(layout, part.mutable)
        arrays = layout.mutable.arrays(part.mutable)
        new_arrays = {i: take(values, arrays[i]) for i in names}
        mutable = layout.mutable.build(arrays | new_arrays)
        if not part.lags:
            return part._replace(mutable=mutable)
        new_lags = {name: take(ema_lags, part.lags[name]) for name in names.values()}
        return part._replace(mutable=mutable, lags=part.lags | new_lags)

    # The local part comes first in `statistics`.
    local = fill(state.local)
    shared = fill(state.shared)
    return State(state.step, shared, local)
