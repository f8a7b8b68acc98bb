"""The part of a state that holds the frozen and the mutable arrays of a model.

Frozen arrays are shared by all workers. A mutable array is each worker's own, or the mean over all of them.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.adapter.leaves import format_path
from jaxdist.adapter.split_model import (
    Layout,
    list_entries,
)
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import (
    get_dtypes,
    get_loss_scale,
    round_masters,
    with_precision,
    without_precision,
)
from jaxdist.algorithms.features.personal import find_part
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import folded, is_key


class SharedEntries(NamedTuple):
    """The shared state of an algorithm, and what all workers have in common.

    Attributes:
      algorithm: the shared state of the algorithm itself.
      frozen: the frozen arrays.
      mutable: the mutable arrays that are averaged, and the first value of random keys; None where each
        worker has its own.
      layout: how to merge all arrays into the model.
      lags: the EMA of the floating-point arrays in `mutable`, by name (see `lags`). None without an EMA.
    """

    algorithm: Any
    frozen: PyTree
    mutable: PyTree
    layout: Layout
    lags: dict[str, jax.Array] | None = None


class LocalEntries(NamedTuple):
    """The local state of an algorithm, and what each worker has for itself.

    Attributes:
      algorithm: the local state of the algorithm itself.
      mutable: this worker's mutable arrays; None where they are shared.
      key_changes: for each random key that the loss carries, the bits in which it differs from this worker's
        first key. It is zero for a new worker, whatever its index.
      lags: as in `SharedEntries`.
    """

    algorithm: Any
    mutable: PyTree
    key_changes: dict[str, jax.Array]
    lags: dict[str, jax.Array] | None = None


def get_model_layout(state: State) -> Layout | None:
    """How to merge the arrays of a state into the model; None if the trained arrays are the model."""
    if isinstance(state.shared, SharedEntries):
        return state.shared.layout
    personal = find_part(state)
    return None if personal is None else personal.layout


def select_trained_arrays(params: Params, state: State) -> Params:
    """The trained arrays of a split model, in the pytree in which the optimizer of a state has them."""
    layout = get_model_layout(state)
    if layout is None:
        return params
    return layout.trained.build([x for _, x in list_entries(params)])


def with_inner_state(state: State, new: State) -> State:
    """A new state of the algorithm itself, with the untrained arrays and the loss scale of another state."""
    if not isinstance(state.shared, SharedEntries):
        return with_precision(new, get_loss_scale(state), get_dtypes(state))
    shared = state.shared._replace(algorithm=new.shared)
    return State(new.step, shared, state.local._replace(algorithm=new.local))


def inner_state(state: State) -> State:
    """The state of the algorithm itself."""
    if not isinstance(state.shared, SharedEntries):
        return without_precision(state)
    return State(state.step, state.shared.algorithm, state.local.algorithm)


def get_frozen_arrays(state: State) -> PyTree:
    """The frozen arrays in a state; none if its algorithm is not `with_untrained`."""
    return state.shared.frozen if isinstance(state.shared, SharedEntries) else {}


def with_frozen(state: State, frozen: PyTree) -> State:
    """The same state with other frozen arrays; {} leaves them out, to save only what changes."""
    if not isinstance(state.shared, SharedEntries):
        return state
    return state._replace(shared=state.shared._replace(frozen=frozen))


def read_mutable_tree(state: State, *, keeps_streams: bool = False) -> PyTree:
    """This worker's mutable arrays; each worker has random keys of its own.

    With `keeps_streams`, the streams of `nnx.Rngs` have the keys that the model was given.
    """
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = get_mutable_arrays(state)
    keys = [i for i, x in arrays.items() if is_key(x)]
    if keeps_streams:
        keys = [*find_carried_keys(state.shared.layout, arrays)]
    return state.shared.layout.mutable.build(arrays | derive_current_keys(state, only=keys))


def get_mutable_arrays(state: State) -> dict[int, jax.Array]:
    """The shared mutable arrays and those of this worker, by their index in the model."""
    view = state.shared.layout.mutable
    entries = (
        *view.arrays(state.shared.mutable).items(),
        *view.arrays(state.local.mutable).items(),
    )
    return {i: x for i, x in entries if x is not None}


def float_names(layout: Layout, mutable: PyTree) -> dict[int, str]:
    """The names of the floating-point arrays in the shared or the local mutable arrays, by their index."""
    arrays = layout.mutable.arrays(mutable).items()
    floats = (i for i, x in arrays if x is not None and jnp.issubdtype(x.dtype, jnp.floating))
    return {i: format_path(layout.entries[i].path) for i in floats}


def named_floats(layout: Layout, mutable: PyTree) -> dict[str, jax.Array]:
    """The arrays of `float_names`, by their names."""
    arrays = layout.mutable.arrays(mutable)
    return {name: arrays[i] for i, name in float_names(layout, mutable).items()}


def assemble_model(state: State, trained: Params, mutable: Mapping[int, Any]) -> Params:
    """The split model with the frozen arrays of a state, in the user's dtypes."""
    layout = get_model_layout(state)
    trained = round_masters(trained, layout, get_dtypes(state))
    if layout is None:
        return trained
    return layout.join(trained, get_frozen_arrays(state), layout.mutable.build(mutable))


def find_carried_keys(layout: Layout, arrays: Mapping[int, Any]) -> dict[int, str]:
    """The names of the random keys that the loss returns, by their index in the model."""
    keys = [i for i, x in arrays.items() if x is not None and is_key(x)]
    return {i: format_path(layout.entries[i].path) for i in keys if not layout.entries[i].is_stream}


def derive_initial_keys(state: State, only: Collection[int]) -> dict[int, jax.Array]:
    """This worker's initial random keys, for the arrays with the indices `only`."""
    shared = state.shared.layout.mutable.arrays(state.shared.mutable)
    if not only:
        return {}
    return fold_in_all({i: shared[i] for i in only}, worker.global_index())


def fold_in_all(keys: Mapping[int, jax.Array], number: jax.Array) -> dict[int, jax.Array]:
    """`jax.random.fold_in` for several arrays of keys, with one call for all arrays of the same type.

    Every NNX dropout layer has a key of its own, and on CPU each `fold_in` is a loop that XLA must compile.
    """
    groups: dict[Any, list[int]] = {}
    for i, x in keys.items():
        groups.setdefault(jax.typeof(x), []).append(i)

    new_keys = {}
    for group in groups.values():
        stacked = folded(jnp.stack([keys[i] for i in group]), number)
        for row, i in enumerate(group):
            new_keys[i] = jax.lax.index_in_dim(stacked, row, keepdims=False)
    return {i: new_keys[i] for i in keys}


def derive_current_keys(state: State, *, only: Collection[int]) -> dict[int, jax.Array]:
    """This worker's current random keys, for the arrays with the indices `only`."""
    keys = derive_initial_keys(state, only)
    for i, name in find_carried_keys(state.shared.layout, keys).items():
        keys[i] = xor_keys(keys[i], state.local.key_changes[name])
    return keys


def xor_keys(keys: jax.Array, bits: jax.Array) -> jax.Array:
    """The keys whose data are those of `keys` XOR `bits`."""
    data = jax.random.key_data(keys) ^ bits
    return jax.random.wrap_key_data(data, impl=jax.random.key_impl(keys))


def make_identity_updates(state: State) -> dict[int, jax.Array]:
    """The argument of `statistics.with_updated` for a loss that changes nothing."""
    if not isinstance(state.shared, SharedEntries):
        return {}
    arrays = state.shared.layout.mutable.arrays(read_mutable_tree(state))
    return {i: jax.random.key_data(x) if is_key(x) else x for i, x in arrays.items()}


def split_shared_and_local(tree: PyTree, average: bool) -> tuple[PyTree, PyTree]:
    """The leaves that all workers share, and those that each has for itself; None in the other places."""

    def is_shared(x: jax.Array) -> bool:
        return average or is_key(x)

    shared = jax.tree.map(lambda x: x if is_shared(x) else None, tree)
    local = jax.tree.map(lambda x: None if is_shared(x) else x, tree)
    return shared, local
