"""Conversions of an algorithm's state when the number of workers changes (`jd.resize`)."""

import math
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxdist import worker
from jaxdist.algorithms.base import Resize, State
from jaxdist.communication.reduction import FeedbackResidual, shards
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key, may_be_raw_key
from jaxdist.worker import layout, segments
from jaxdist.worker.precision import upcast


def average_workers(old: PyTree, fresh: PyTree) -> PyTree:
    """Gives every new worker the mean of the old workers' leaves, which preserves the mean.

    Integers are rounded. Each worker gets its own key, folded from one of the old keys.

    >>> average_workers({"m": np.array([1.0, 2.0, 6.0])}, {"m": np.zeros(2)})
    {'m': array([3., 3.])}
    """
    if jax.tree.structure(old) != jax.tree.structure(fresh):
        raise Refused(
            f"the state of the workers has the structure {jax.tree.structure(old)}, expected "
            f"{jax.tree.structure(fresh)}: it belongs to another algorithm; write "
            "after.init(before.readout(state)), which keeps only the parameters"
        )
    return jax.tree.map(_average_leaf, old, fresh)


def _average_leaf(old: Any, fresh: Any) -> Any:
    if isinstance(old, Tracer):  # A large leaf stays on its devices.
        return _average_on_devices(old, fresh)
    if is_key(fresh):
        return _derive_keys(old, fresh)
    # Only keys differ between workers in an initial state.
    if may_be_raw_key(fresh) and fresh.ndim > 1 and (fresh != fresh[:1]).any():
        old_keys = jax.random.wrap_key_data(jnp.asarray(old))
        fresh_keys = jax.random.wrap_key_data(jnp.asarray(fresh))
        return np.asarray(jax.random.key_data(_derive_keys(old_keys, fresh_keys)))

    mean = np.mean(old, axis=0, dtype=np.float64)
    if not jnp.issubdtype(fresh.dtype, jnp.inexact):
        mean = np.rint(mean)
    return np.broadcast_to(mean.astype(fresh.dtype), (len(fresh), *mean.shape))


def _average_on_devices(old: Any, fresh: jax.Array) -> jax.Array:
    if jnp.issubdtype(old.dtype, jnp.inexact):
        mean = worker.ordered_sum(upcast(old)) / len(old)
    else:
        mean = jnp.rint(worker.ordered_sum(old.astype(jnp.float32)) / len(old))
    return jnp.broadcast_to(mean.astype(fresh.dtype), (len(fresh), *mean.shape))


def _derive_keys(old: jax.Array, fresh: jax.Array) -> jax.Array:
    """Gives each new worker the keys of an old one, with its own index folded in."""
    new_workers = np.arange(len(fresh))
    keys = old[new_workers % len(old)]
    column = np.expand_dims(new_workers, tuple(range(1, old.ndim)))
    indices = np.broadcast_to(column, fresh.shape)
    return jax.vmap(jax.random.fold_in)(keys.ravel(), indices.ravel()).reshape(fresh.shape)


def _array_module(*arrays: object) -> ModuleType:
    return jnp if any(isinstance(x, Tracer) for x in arrays) else np


def reshard(old: PyTree, fresh: PyTree) -> PyTree:
    """Splits vectors, of which every worker holds an equal shard, over the new workers.

    The last axis is the sharded one; padding at the end of the last shard is ignored. Leaves that hold one
    number for each worker are averaged.

    >>> reshard(np.array([[1.0, 2.0], [3.0, 0.0]]), np.zeros((3, 1))).ravel()
    array([1., 2., 3.])
    """

    def reshard_leaf(old: Any, fresh: Any) -> Any:
        if fresh.ndim < 2:
            return _average_leaf(old, fresh)
        if _is_spread(fresh):
            return layout.in_each_worker(_reshard_on_devices, old, fresh)

        xp = _array_module(old, fresh)
        old_shards = xp.moveaxis(xp.asarray(old), 0, -2)
        fresh_shards = xp.moveaxis(xp.asarray(fresh), 0, -2)
        old_vectors = old_shards.reshape(*old_shards.shape[:-2], -1)
        fresh_vectors = fresh_shards.reshape(*fresh_shards.shape[:-2], -1)

        # The lengths differ only by their padding.
        size = min(old_vectors.shape[-1], fresh_vectors.shape[-1])
        vectors = xp.concatenate([old_vectors[..., :size], fresh_vectors[..., size:]], axis=-1)
        return xp.moveaxis(vectors.reshape(fresh_shards.shape), -2, 0)

    return jax.tree.map(reshard_leaf, old, fresh)


def reshard_rows(old: PyTree, fresh: PyTree, whole: PyTree) -> PyTree:
    """Splits arrays, of which every worker holds its row of `shards.rows`, over the new workers.

    A leaf that every worker holds whole, such as the count of a schedule, is copied. Where a shard is padded,
    the padding is that of `fresh`.

    Args:
      old: leaves `[workers, ...]`.
      fresh: the same for the new workers.
      whole: leaves with the shapes of the arrays that were split.

    >>> reshard_rows(np.array([[1.0, 2.0], [3.0, 0.0]]), np.zeros((3, 1)), np.zeros(3)).ravel()
    array([1., 2., 3.])
    """

    def reshard_leaf(old: Any, fresh: Any, like: Any) -> Any:
        xp = _array_module(old, fresh)
        if old.shape[1:] == like.shape == fresh.shape[1:]:
            return xp.broadcast_to(old[:1], fresh.shape)
        if _is_spread(fresh):
            return layout.in_each_worker(
                partial(_reshard_rows_on_devices, shape=like.shape), old, fresh
            )

        unsharded = shards.from_rows(old, like.shape)
        axis = shards.choose_shard_axis(like.shape, len(fresh))
        if axis is not None:
            return shards.cut(unsharded, axis, len(fresh))
        flat = [unsharded.reshape(-1), fresh.reshape(-1)[unsharded.size :]]
        return xp.concatenate(flat).reshape(fresh.shape)

    return jax.tree.map(reshard_leaf, old, fresh, whole)


def _is_spread(x: Any) -> bool:
    """Whether a leaf is traced for a mesh on which a worker has several devices."""
    if not isinstance(x, Tracer):
        return False
    sizes = jax.typeof(x).sharding.mesh.shape
    return worker.AXIS in sizes and math.prod(sizes.values()) > sizes[worker.AXIS]


def _reshard_on_devices(old: jax.Array, fresh: jax.Array) -> jax.Array:
    if old.ndim > 2:  # The vectors of a history are converted one after the other.
        old_history = layout.split(old, -1).swapaxes(0, 1)
        fresh_history = layout.split(fresh, -1).swapaxes(0, 1)
        history = jax.lax.map(lambda pair: _reshard_on_devices(*pair), (old_history, fresh_history))
        return layout.split(history, -1).swapaxes(0, 1)

    rows = segments.regroup([*layout.split(old, 1)], [fresh.shape[1]] * len(fresh))
    return _with_padding(jnp.stack(rows), fresh, old.size)


def _reshard_rows_on_devices(
    old: jax.Array, fresh: jax.Array, *, shape: tuple[int, ...]
) -> jax.Array:
    rows = shards.rows(shards.from_rows(old, shape), len(fresh))
    size = math.prod(shape)
    return rows if rows.size == size else _with_padding(rows, fresh, size)


def _with_padding(rows: jax.Array, fresh: jax.Array, size: int) -> jax.Array:
    """The first `size` entries of a table, followed by those of `fresh`."""
    count, length = rows.shape
    unpadded_lengths = np.clip(size - np.arange(count) * length, 0, length).astype(np.uint32)
    is_data = jnp.arange(length, dtype=jnp.uint32)[None] < unpadded_lengths[:, None]
    return layout.split(jnp.where(is_data, rows, fresh), 1)


def resize_residuals(old: PyTree, fresh: PyTree) -> PyTree:
    """Converts the residuals of error feedback: the first is averaged, and the second is resharded."""
    if isinstance(fresh, FeedbackResidual):
        first = average_workers(old.first, fresh.first)
        second = reshard(old.second, fresh.second)
        return FeedbackResidual(first, second)
    return average_workers(old, fresh)


def convert_fields(**conversions: Callable[[PyTree, PyTree], PyTree]) -> Callable[[Any, Any], Any]:
    """A conversion of a NamedTuple that applies a function to each named field, and resets all others.

    >>> from jaxdist.algorithms.decentralized.gossip import GossipLocal
    >>> convert = convert_fields(params=average_workers)
    >>> convert(GossipLocal(np.array([1.0, 3.0]), 5), GossipLocal(np.zeros(1), 0))
    GossipLocal(params=array([2.]), inner=0, compensation=())
    """

    def convert(old: Any, fresh: Any) -> Any:
        fields = {}
        for name, convert_field in conversions.items():
            fields[name] = convert_field(getattr(old, name), getattr(fresh, name))
        return fresh._replace(**fields)

    return convert


def keep_shared(local: Callable[[PyTree, PyTree], PyTree], summary: str) -> Resize:
    """A `Resize` that keeps `shared` as it is, and converts `local` by `local(old, fresh)`."""

    def convert(state: State, fresh: State) -> State:
        return State(state.step, state.shared, local(state.local, fresh.local))

    return Resize(convert, summary)


AVERAGED = keep_shared(
    average_workers,
    "shared state is kept; every worker continues from the workers' mean parameters and mean optimizer state",
)
REDUCED = keep_shared(
    convert_fields(residual=resize_residuals),
    "shared state is kept; every worker gets the workers' mean residual of compression",
)
