"""Runs any algorithm on a model of which some arrays are frozen or mutable."""

import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import reduction, worker
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import (
    SplitModel,
    other_views,
    split,
    trained_part,
)
from jaxdist.algorithms.base import Algorithm, OuterStep, Params, State
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.errors import Refused
from jaxdist.execution.untrained_state import (
    LocalEntries,
    SharedEntries,
    bytes_of_means,
    carried_keys,
    changed_keys,
    frozen_entries,
    inner_state,
    keys_of_worker,
    layout_of,
    mean_over_workers,
    mutable_arrays,
    shared_and_local,
    with_inner_state,
)
from jaxdist.worker.precision import widened

PyTree = Any


def with_untrained(algorithm: Algorithm, untrained: Untrained) -> Algorithm:
    """The same algorithm for a model of which some arrays are not trained.

    Its `init` takes the model, `gradient_at` returns the trained arrays, and `readout` and `evaluated_at`
    return the split model: the readout has the mean of the mutable arrays over all workers. Where the model
    is a pytree of trained arrays, states are those of the algorithm itself.
    """

    def for_algorithm(model: Params) -> Params:
        """`with_personal` needs to know which of the trained arrays are personal."""
        return model if untrained.personal else trained_part(model)

    def start(model: Params) -> State:
        state = algorithm.init(for_algorithm(model))
        if not isinstance(model, SplitModel) or model.layout.is_whole:
            return state
        _, frozen, mutable = model.parts()
        common, each = shared_and_local(mutable, untrained.average)
        changes = {
            name: jnp.zeros_like(jax.random.key_data(model.arrays[i]))
            for i, name in carried_keys(model.layout, model.layout.mutable.arrays(common)).items()
        }
        shared = SharedEntries(state.shared, frozen, common, model.layout)
        return State(state.step, shared, LocalEntries(state.local, *worker.vary((each, changes))))

    def with_all(readout: Callable[[State], Params], state: State) -> Params:
        trained = readout(inner_state(state))
        if not isinstance(state.shared, SharedEntries):
            return _model(state, trained, {})
        arrays, layout = (
            mutable_arrays(state, mean_over_workers(state.local.mutable)),
            state.shared.layout,
        )
        for i, x in layout.mutable.arrays(state.local.mutable).items():
            if x is not None and layout.entries[i].may_be_constant and _is_float(x):
                arrays[i] = _where_equal(x, otherwise=arrays[i])
        # Keys have no mean. Whoever starts from the readout must not draw the same numbers again.
        for i, name in carried_keys(layout, arrays).items():
            arrays[i] = changed_keys(arrays[i], worker.sum(state.local.key_changes[name]))
        return _model(state, trained, arrays)

    def evaluated_at(state: State) -> Params:
        trained = (algorithm.evaluated_at or algorithm.gradient_at)(inner_state(state))
        if not isinstance(state.shared, SharedEntries):
            return _model(state, trained, {})
        arrays = mutable_arrays(state, state.local.mutable)
        mine = keys_of_worker(state, only=carried_keys(state.shared.layout, arrays))
        return _model(state, trained, arrays | mine)

    def bytes_per_step(params: Params, step: int) -> int:
        assert declared is not None
        model = split(params, untrained)
        mutable = model.parts()[2] if isinstance(model, SplitModel) else {}
        means = bytes_of_means(
            shared_and_local(mutable, untrained.average)[0], idle=bool(algorithm.active)
        )
        return declared(for_algorithm(model), step) + means

    def resized(state: State, fresh: State, new: State) -> State:
        # Every new worker begins with the mean of the mutable arrays, as in the readout.
        return with_inner_state(fresh, new)

    declared, named = algorithm.bytes_per_step, bool(untrained.mutable or untrained.frozen)
    return wrapped(algorithm, inner_state, stepped=with_inner_state, resized=resized)._replace(
        init=lambda params: _initial(start, split(params, untrained), algorithm),
        readout=partial(with_all, algorithm.readout),
        restart_at=algorithm.restart_at and partial(with_all, algorithm.restart_at),
        evaluated_at=evaluated_at,
        bytes_per_step=None if declared is None else bytes_per_step,
        rooms=(SharedEntries, LocalEntries) if algorithm.rooms and named else algorithm.rooms,
        outer_step=algorithm.outer_step and _outer_step(algorithm.outer_step),
    )


def _where_equal(x: jax.Array, *, otherwise: jax.Array) -> jax.Array:
    """The numbers on which all workers agree; their mean may round or overflow."""
    first = worker.sum(jnp.where(worker.index() == 0, x, jnp.zeros_like(x)))
    return jnp.where(worker.sum((x != first).astype(jnp.int32)) == 0, first, otherwise)


def _initial(start: Callable[[Params], State], model: Params, algorithm: Algorithm) -> State:
    """The initial state, with the trained arrays in a pytree that the masks of the optimizer fit."""
    try:
        return start(model)
    except Refused:
        raise
    except (ValueError, TypeError, AttributeError, LookupError) as error:
        for other in other_views(model):
            with contextlib.suppress(ValueError, TypeError, AttributeError, LookupError):
                return start(other)
        if not isinstance(model, SplitModel):
            raise
        cure = "write optax.adamw(0.001, mask=jd.select(model, mask)), or jd.select(model, '**/kernel')"
        if not isinstance(error, ValueError) or not _takes(algorithm, model.tree):
            error.add_note(f"If a mask of the optimizer does not fit the trained arrays, {cure}")
            raise
        raise Refused(
            "the optimizer has a mask or labels for all parameters, but gets only those that are trained: "
            f"expected a function, which is called with these; {cure}"
        ) from error


def _takes(algorithm: Algorithm, params: Params) -> bool:
    """Whether the algorithm could train all parameters."""
    try:
        algorithm.init(jax.tree.map(lambda x: jnp.zeros(jnp.shape(x)), params))
    except Exception:
        return False
    return True


def _model(state: State, trained: Params, mutable: Mapping[int, Any]) -> Params:
    """The split model with the frozen arrays of a state."""
    if (layout := layout_of(state)) is None:
        return trained
    return layout.join(trained, frozen_entries(state), layout.mutable.of(mutable))


def _changing(function: Callable[..., State]) -> Callable[..., State]:
    """A function `(anything, state) -> State` of an algorithm, for states with untrained entries."""

    def changed(first: PyTree, state: State, **given: Any) -> State:
        return with_inner_state(state, function(first, inner_state(state), **given))

    return changed


class WithStatistics(NamedTuple):
    """What jobs exchange or have in common after an outer step, if their workers have mutable entries.

    Attributes:
      algorithm: that of the algorithm itself.
      statistics: the floating-point leaves of the mutable entries.
    """

    algorithm: PyTree
    statistics: list[jax.Array]


def _outer_step(outer: OuterStep) -> OuterStep:
    """The outer step of an algorithm, for states with untrained entries.

    A mutable entry is each worker's own, and the readout has the mean over all workers. A job knows only its
    own workers, so at an outer step they all go on from the mean over the workers of all jobs.
    """

    def beside(function: Callable[[State], PyTree], *, mean: bool) -> Callable[[State], PyTree]:
        def both(state: State) -> PyTree:
            result, statistics = function(inner_state(state)), _statistics(state)
            if not jax.tree.leaves(statistics):
                return result
            return WithStatistics(result, (reduction.mean if mean else widened)(statistics))

        return both

    def step(mean: PyTree, agreed: PyTree) -> PyTree:
        if not isinstance(mean, WithStatistics):
            return outer.step(mean, agreed)
        new = jax.tree.map(lambda x, old: x.astype(old.dtype), mean.statistics, agreed.statistics)
        return WithStatistics(outer.step(mean.algorithm, agreed.algorithm), new)

    def restart(agreed: PyTree, state: State) -> State:
        if not isinstance(agreed, WithStatistics):
            return _changing(outer.restart)(agreed, state)
        state = _changing(outer.restart)(agreed.algorithm, state)
        view = state.shared.layout.mutable
        new = zip(_floats(state), worker.vary(agreed.statistics), strict=True)
        mutable = view.of(
            view.arrays(state.local.mutable) | {i: x for i, x in new if x is not None}
        )
        return state._replace(local=state.local._replace(mutable=mutable))

    return outer._replace(
        update=_changing(outer.update),
        displacement=beside(outer.displacement, mean=False),
        agreed=beside(outer.agreed, mean=True),
        step=step,
        restart=restart,
        schedules=lambda state: outer.schedules(inner_state(state)),
        with_schedules=_changing(outer.with_schedules),
    )


def _is_float(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _floats(state: State) -> dict[int, jax.Array]:
    """This worker's own mutable arrays of floating-point numbers, by their index in the model."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = state.shared.layout.mutable.arrays(state.local.mutable)
    return {i: x for i, x in arrays.items() if x is not None and _is_float(x)}


def _statistics(state: State) -> list[Any]:
    """Those that sites exchange; None for the plain arrays of an NNX module, which are tables and masks."""
    return [
        None if state.shared.layout.entries[i].is_plain else x for i, x in _floats(state).items()
    ]
