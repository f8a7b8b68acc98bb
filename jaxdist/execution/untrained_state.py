"""The part of a state that holds the frozen and the mutable arrays of a model, and its update.

Frozen arrays are shared by all workers. A mutable array is each worker's own, or the mean over all of them.
"""

from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import reduction, worker
from jaxdist.adapter.leaves import text_of
from jaxdist.adapter.split_model import (
    Layout,
    entries_of,
)
from jaxdist.algorithms.base import Params, State
from jaxdist.execution.model_calls import folded
from jaxdist.execution.personal import WithPersonal
from jaxdist.keys import is_key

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


def layout_of(state: State) -> Layout | None:
    """How the arrays of a state make the model; None if the trained ones are the model."""
    if isinstance(state.shared, SharedEntries):
        return state.shared.layout
    return state.local.layout if isinstance(state.local, WithPersonal) else None


def trained_shapes(params: Params, state: State) -> Params:
    """The trained arrays of a split model, in the pytree in which the optimizer of a state has them."""
    layout = layout_of(state)
    return params if layout is None else layout.trained.of([x for _, x in entries_of(params)])


def with_inner_state(state: State, new: State) -> State:
    """A new state of the algorithm itself, with the untrained entries of another state."""
    if not isinstance(state.shared, SharedEntries):
        return new
    shared = state.shared._replace(algorithm=new.shared)
    return State(new.step, shared, state.local._replace(algorithm=new.local))


def inner_state(state: State) -> State:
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
    arrays = mutable_arrays(state, state.local.mutable)
    keys = [i for i, x in arrays.items() if is_key(x)]
    return state.shared.layout.mutable.of(arrays | keys_of_worker(state, only=keys))


def mutable_arrays(state: State, each: PyTree) -> dict[int, jax.Array]:
    """The mutable arrays by their index in the model: the shared ones of a state, and these."""
    view = state.shared.layout.mutable
    both = (*view.arrays(state.shared.mutable).items(), *view.arrays(each).items())
    return {i: x for i, x in both if x is not None}


def carried_keys(layout: Layout, arrays: Mapping[int, Any]) -> dict[int, str]:
    """The names of the random keys that the loss returns, by their index in the model."""
    keys = [i for i, x in arrays.items() if x is not None and is_key(x)]
    return {i: text_of(layout.entries[i].path) for i in keys if not layout.entries[i].is_stream}


def _first_keys(state: State, only: Collection[int]) -> dict[int, jax.Array]:
    """Some of the random keys with which this worker has begun."""
    shared = state.shared.layout.mutable.arrays(state.shared.mutable)
    return {i: folded(shared[i], worker.global_index()) for i in only}


def keys_of_worker(state: State, *, only: Collection[int]) -> dict[int, jax.Array]:
    """Some of the random keys that this worker has now."""
    keys = _first_keys(state, only)
    for i, name in carried_keys(state.shared.layout, keys).items():
        keys[i] = changed_keys(keys[i], state.local.key_changes[name])
    return keys


def changed_keys(keys: jax.Array, bits: jax.Array) -> jax.Array:
    """The random keys that differ from these in some bits."""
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

    common, each = view.arrays(shared.mutable), view.arrays(local.mutable)
    carried = carried_keys(shared.layout, common)
    first = _first_keys(state, carried)
    changes = {name: updated[i] ^ jax.random.key_data(first[i]) for i, name in carried.items()}
    # In the order of the pytree, in which their means are sent.
    averaged = [i for i in common if i in updated and common[i] is not None and i not in carried]
    old = [common[i] for i in averaged]
    means = mean_over_workers(
        [_as(common[i], updated[i]) for i in averaged], active=active, otherwise=old
    )
    mine = {i: _as(x, updated[i]) for i, x in each.items() if i in updated and x is not None}
    if active is not None:
        mine = {i: jnp.where(active, x, each[i]) for i, x in mine.items()}
        changes = jax.tree.map(partial(jnp.where, active), changes, local.key_changes)
    shared = shared._replace(mutable=view.of(common | dict(zip(averaged, means, strict=True))))
    return State(state.step, shared, LocalEntries(local.algorithm, view.of(each | mine), changes))


def unchanged(state: State) -> dict[int, jax.Array]:
    """The argument of `with_updated` for a loss that changes nothing."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = state.shared.layout.mutable.arrays(mutable_entries(state))
    return {i: jax.random.key_data(x) if is_key(x) else x for i, x in arrays.items()}


def shared_and_local(tree: PyTree, average: bool) -> tuple[PyTree, PyTree]:
    """The leaves that all workers share, and those that each has for itself; None in the other places."""
    common = jax.tree.map(lambda x: x if average or is_key(x) else None, tree)
    return common, jax.tree.map(lambda x: None if average or is_key(x) else x, tree)


def _as(old: jax.Array, new: jax.Array) -> jax.Array:
    """The new value with the dtype of the old one; a mean of booleans is what most of them are."""
    if old.dtype == jnp.bool_ and new.dtype != jnp.bool_:
        return new >= 0.5
    return new.astype(old.dtype)


def mean_over_workers(
    tree: PyTree, *, active: jax.Array | None = None, otherwise: PyTree = None
) -> PyTree:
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


def bytes_of_means(tree: PyTree, *, idle: bool) -> int:
    """The bytes that one worker sends in `mean_over_workers`; `idle`: whether workers may be idle."""
    leaves = [x for x in jax.tree.leaves(tree) if not is_key(x)]
    fractions = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
    # The quotient and the remainder of each integer, of 32 bits at least.
    integers = [x for x in leaves if not jnp.issubdtype(x.dtype, jnp.inexact)]
    halves = sum(2 * x.size * max(x.dtype.itemsize, 4) for x in integers)
    # The share of the active workers, and their number for each leaf of integers.
    counts = 4 * (1 + len(integers)) if idle and leaves else 0
    return reduction.mean_bytes(fractions) + halves + counts
