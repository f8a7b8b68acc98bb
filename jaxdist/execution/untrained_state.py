"""Keeps the arrays of a model that are not trained in the state of any algorithm.

Frozen arrays are shared by all workers. A mutable array is each worker's own, or the mean over all of them.
"""

import contextlib
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import reduction, worker
from jaxdist.adapter.leaves import text_of
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import (
    Layout,
    SplitModel,
    entries_of,
    other_views,
    split,
    trained_part,
)
from jaxdist.algorithms.base import Algorithm, OuterStep, Params, State
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.errors import Refused
from jaxdist.execution.model_calls import folded
from jaxdist.execution.personal import WithPersonal
from jaxdist.keys import is_key
from jaxdist.worker.precision import widened

PyTree = Any


class SharedEntries(NamedTuple):
    """The shared state of an algorithm, and what all workers have in common.

    Attributes:
      algorithm: the shared state of the algorithm itself.
      frozen: the frozen arrays.
      mutable: the mutable arrays that are averaged, and the first value of random keys; None where each
        worker has its own.
      layout: how all arrays make the model.
    """

    algorithm: Any
    frozen: PyTree
    mutable: PyTree
    layout: Layout


class LocalEntries(NamedTuple):
    """The local state of an algorithm, and what each worker has for itself.

    Attributes:
      algorithm: the local state of the algorithm itself.
      mutable: this worker's mutable arrays; None where they are shared.
      key_changes: for each random key that the loss carries, the bits in which it differs from this worker's
        first key. Zero is right for any worker that has just begun.
    """

    algorithm: Any
    mutable: PyTree
    key_changes: dict[str, jax.Array]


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
        common, each = _by_room(mutable, untrained.average)
        changes = {
            name: jnp.zeros_like(jax.random.key_data(model.arrays[i]))
            for i, name in _carried_keys(model.layout, model.layout.mutable.arrays(common)).items()
        }
        shared = SharedEntries(state.shared, frozen, common, model.layout)
        return State(state.step, shared, LocalEntries(state.local, *worker.vary((each, changes))))

    def with_all(readout: Callable[[State], Params], state: State) -> Params:
        trained = readout(_inside(state))
        if not isinstance(state.shared, SharedEntries):
            return _model(state, trained, {})
        arrays = _mutable(state, _means(state.local.mutable))
        # Keys have no mean. Whoever starts from the readout must not draw the same numbers again.
        for i, name in _carried_keys(state.shared.layout, arrays).items():
            arrays[i] = _changed(arrays[i], worker.sum(state.local.key_changes[name]))
        return _model(state, trained, arrays)

    def evaluated_at(state: State) -> Params:
        trained = (algorithm.evaluated_at or algorithm.gradient_at)(_inside(state))
        if not isinstance(state.shared, SharedEntries):
            return _model(state, trained, {})
        arrays = _mutable(state, state.local.mutable)
        mine = _of_worker(state, only=_carried_keys(state.shared.layout, arrays))
        return _model(state, trained, arrays | mine)

    def bytes_per_step(params: Params, step: int) -> int:
        assert declared is not None
        model = split(params, untrained)
        mutable = model.parts()[2] if isinstance(model, SplitModel) else {}
        means = _bytes_of_means(
            _by_room(mutable, untrained.average)[0], idle=bool(algorithm.active)
        )
        return declared(for_algorithm(model), step) + means

    def resized(state: State, fresh: State, new: State) -> State:
        # Every new worker begins with the mean of the mutable arrays, as in the readout.
        return _around(fresh, new)

    declared, named = algorithm.bytes_per_step, bool(untrained.mutable or untrained.frozen)
    return wrapped(algorithm, _inside, stepped=_around, resized=resized)._replace(
        init=lambda params: _initial(start, split(params, untrained), algorithm),
        readout=partial(with_all, algorithm.readout),
        restart_at=algorithm.restart_at and partial(with_all, algorithm.restart_at),
        evaluated_at=evaluated_at,
        bytes_per_step=None if declared is None else bytes_per_step,
        rooms=(SharedEntries, LocalEntries) if algorithm.rooms and named else algorithm.rooms,
        outer_step=algorithm.outer_step and _outer_step(algorithm.outer_step),
    )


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


def layout_of(state: State) -> Layout | None:
    """How the arrays of a state make the model; None if the trained ones are the model."""
    if isinstance(state.shared, SharedEntries):
        return state.shared.layout
    return state.local.layout if isinstance(state.local, WithPersonal) else None


def trained_shapes(params: Params, state: State) -> Params:
    """The trained arrays of a split model, in the pytree in which the optimizer of a state has them."""
    layout = layout_of(state)
    return params if layout is None else layout.trained.of([x for _, x in entries_of(params)])


def _model(state: State, trained: Params, mutable: Mapping[int, Any]) -> Params:
    """The split model with the frozen arrays of a state."""
    if (layout := layout_of(state)) is None:
        return trained
    return layout.join(trained, frozen_entries(state), layout.mutable.of(mutable))


def _changing(function: Callable[..., State]) -> Callable[..., State]:
    """A function `(anything, state) -> State` of an algorithm, for states with untrained entries."""

    def changed(first: PyTree, state: State, **given: Any) -> State:
        return _around(state, function(first, _inside(state), **given))

    return changed


def _around(state: State, new: State) -> State:
    """A new state of the algorithm itself, with the untrained entries of another state."""
    if not isinstance(state.shared, SharedEntries):
        return new
    shared = state.shared._replace(algorithm=new.shared)
    return State(new.step, shared, state.local._replace(algorithm=new.local))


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
            result, statistics = function(_inside(state)), _statistics(state)
            if not statistics:
                return result
            return WithStatistics(result, (reduction.mean if mean else widened)(statistics))

        return both

    def step(mean: PyTree, agreed: PyTree) -> PyTree:
        if not isinstance(mean, WithStatistics):
            return outer.step(mean, agreed)
        pairs = zip(mean.statistics, agreed.statistics, strict=True)
        new = [x.astype(before.dtype) for x, before in pairs]
        return WithStatistics(outer.step(mean.algorithm, agreed.algorithm), new)

    def restart(agreed: PyTree, state: State) -> State:
        if not isinstance(agreed, WithStatistics):
            return _changing(outer.restart)(agreed, state)
        state = _changing(outer.restart)(agreed.algorithm, state)
        new = iter(worker.vary(agreed.statistics))
        mutable = jax.tree.map(lambda x: next(new) if _is_float(x) else x, state.local.mutable)
        return state._replace(local=state.local._replace(mutable=mutable))

    return outer._replace(
        update=_changing(outer.update),
        displacement=beside(outer.displacement, mean=False),
        agreed=beside(outer.agreed, mean=True),
        step=step,
        restart=restart,
        schedules=lambda state: outer.schedules(_inside(state)),
        with_schedules=_changing(outer.with_schedules),
    )


def _is_float(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _statistics(state: State) -> list[jax.Array]:
    """The floating-point leaves of this worker's mutable entries."""
    if not isinstance(state.shared, SharedEntries):
        return []
    return [x for x in jax.tree.leaves(state.local.mutable) if _is_float(x)]


def _inside(state: State) -> State:
    """The state of the algorithm itself."""
    if not isinstance(state.shared, SharedEntries):
        return state
    return State(state.step, state.shared.algorithm, state.local.algorithm)


def frozen_entries(state: State) -> PyTree:
    """The frozen entries in a state; none if its algorithm is not `with_untrained`."""
    return state.shared.frozen if isinstance(state.shared, SharedEntries) else {}


def with_frozen(state: State, frozen: PyTree) -> State:
    """The same state with other frozen entries; {} leaves them out, to save only what changes."""
    if not isinstance(state.shared, SharedEntries):
        return state
    return state._replace(shared=state.shared._replace(frozen=frozen))


def mutable_entries(state: State) -> PyTree:
    """This worker's mutable arrays; each worker has random keys of its own."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = _mutable(state, state.local.mutable)
    keys = [i for i, x in arrays.items() if is_key(x)]
    return state.shared.layout.mutable.of(arrays | _of_worker(state, only=keys))


def _mutable(state: State, each: PyTree) -> dict[int, jax.Array]:
    """The mutable arrays by their index in the model: the shared ones of a state, and these."""
    view = state.shared.layout.mutable
    both = (*view.arrays(state.shared.mutable).items(), *view.arrays(each).items())
    return {i: x for i, x in both if x is not None}


def _carried_keys(layout: Layout, arrays: Mapping[int, Any]) -> dict[int, str]:
    """The names of the random keys that the loss returns, by their index in the model."""
    keys = [i for i, x in arrays.items() if x is not None and is_key(x)]
    return {i: text_of(layout.entries[i].path) for i in keys if layout.entries[i].module is None}


def _first_keys(state: State, only: Collection[int]) -> dict[int, jax.Array]:
    """Some of the random keys with which this worker has begun."""
    shared = state.shared.layout.mutable.arrays(state.shared.mutable)
    return {i: folded(shared[i], worker.global_index()) for i in only}


def _of_worker(state: State, *, only: Collection[int]) -> dict[int, jax.Array]:
    """Some of the random keys that this worker has now."""
    keys = _first_keys(state, only)
    for i, name in _carried_keys(state.shared.layout, keys).items():
        keys[i] = _changed(keys[i], state.local.key_changes[name])
    return keys


def _changed(keys: jax.Array, bits: jax.Array) -> jax.Array:
    data = jax.random.key_data(keys) ^ bits
    return jax.random.wrap_key_data(data, impl=jax.random.key_impl(keys))


def with_updated(state: State, updated: Mapping[int, Any], *, active: jax.Array | None) -> State:
    """The state after a step, with the mutable arrays that the loss has updated.

    Args:
      state: after the update of the algorithm.
      updated: the arrays by their index in the model; of a random key, its data.
      active: whether this worker took part; if not, `updated` is zeros. None: all did.
    """
    if not updated:
        return state
    shared, local = state.shared, state.local
    view = shared.layout.mutable

    def newer(tree: PyTree) -> PyTree:
        arrays = view.arrays(tree).items()
        return view.of({i: x if x is None or is_key(x) else _as(x, updated[i]) for i, x in arrays})

    carried = _carried_keys(shared.layout, view.arrays(shared.mutable))
    first = _first_keys(state, carried)
    changes = {name: updated[i] ^ jax.random.key_data(first[i]) for i, name in carried.items()}
    common = _means(newer(shared.mutable), active=active, otherwise=shared.mutable)
    each = newer(local.mutable), changes
    if active is not None:
        each = jax.tree.map(partial(jnp.where, active), each, (local.mutable, local.key_changes))
    return State(state.step, shared._replace(mutable=common), LocalEntries(local.algorithm, *each))


def unchanged(state: State) -> dict[int, jax.Array]:
    """The argument of `with_updated` for a loss that changes nothing."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = state.shared.layout.mutable.arrays(mutable_entries(state))
    return {i: jax.random.key_data(x) if is_key(x) else x for i, x in arrays.items()}


def _by_room(tree: PyTree, average: bool) -> tuple[PyTree, PyTree]:
    """The leaves that all workers share, and those that each has for itself; None in the other places."""
    common = jax.tree.map(lambda x: x if average or is_key(x) else None, tree)
    return common, jax.tree.map(lambda x: None if average or is_key(x) else x, tree)


def _as(old: jax.Array, new: jax.Array) -> jax.Array:
    """The new value with the dtype of the old one; a mean of booleans is what most of them are."""
    if old.dtype == jnp.bool_ and new.dtype != jnp.bool_:
        return new >= 0.5
    return new.astype(old.dtype)


def _means(tree: PyTree, *, active: jax.Array | None = None, otherwise: PyTree = None) -> PyTree:
    """The means over the active workers, without those of random keys; `otherwise` if no worker is active."""
    leaves, structure = jax.tree.flatten(tree)
    if all(map(is_key, leaves)):
        return tree
    fractions = iter(reduction.mean([x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]))
    share = None if active is None else worker.mean(active.astype(jnp.float32))

    def mean(x: jax.Array) -> jax.Array:
        if is_key(x):
            return x
        if x.dtype == jnp.bool_:
            return mean(x.astype(jnp.int32)).astype(bool)
        if jnp.issubdtype(x.dtype, jnp.integer):
            return worker.integer_mean(x, active=active)
        total = next(fractions)
        if share is None:
            return total
        return (total / jnp.where(share > 0, share, 1).astype(total.dtype)).astype(x.dtype)

    means = [mean(x) for x in leaves]
    if share is not None:
        old = jax.tree.leaves(otherwise)
        means = [jnp.where(share > 0, x, y) for x, y in zip(means, old, strict=True)]
    return jax.tree.unflatten(structure, means)


def _bytes_of_means(tree: PyTree, *, idle: bool) -> int:
    """The bytes that one worker sends in `_means`; `idle`: whether workers may be idle."""
    leaves = [x for x in jax.tree.leaves(tree) if not is_key(x)]
    fractions = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
    # The quotient and the remainder of each integer, of 32 bits at least.
    integers = [x for x in leaves if not jnp.issubdtype(x.dtype, jnp.inexact)]
    halves = sum(2 * x.size * max(x.dtype.itemsize, 4) for x in integers)
    # The share of the active workers, and their number for each leaf of integers.
    counts = 4 * (1 + len(integers)) if idle and leaves else 0
    return reduction.mean_bytes(fractions) + halves + counts
