"""An outer step on shards: each of W workers holds and updates 1/W of the global model z.

A worker collects its shard of the parameters of all others, takes the outer step there, and all gather the
result. That moves as many bytes as the all-reduce of a ring. A reduce-scatter of the parameters would too,
but z minus their rounded mean is not 0 where no worker has moved, and an outer Adam would amplify that.

The shapes tell which arrays are sharded: a leaf of z is shorter than the worker's own along one axis.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.local_updates.outer_step import model_delta
from jaxdist.algorithms.optax_tools.elementwise import (
    STRUCTURE_ERRORS,
    is_same_on_shards,
    trace_optimizer,
)
from jaxdist.communication import reduction
from jaxdist.type_aliases import Params
from jaxdist.worker import parts
from jaxdist.worker.precision import upcast


def find_shard_axis(shard: Any, whole: Any) -> int | None:
    """The axis along which an array is a shard of another; None if they have the same shape."""
    lengths = enumerate(zip(shard.shape, whole.shape, strict=True))
    return next((axis for axis, (length, whole_length) in lengths if length != whole_length), None)


def has_shards(z: Params, x: Params) -> bool:
    """Whether this worker has only a shard of some leaves of z; x are its own parameters."""
    return any(axis is not None for axis in _list_axes(z, x))


def average_deltas(z: Params, x: Params) -> Params:
    """1/W sum_j (z - x_j), in at least float32, and sharded like z."""
    z_leaves, structure = jax.tree.flatten(z)
    x_leaves = jax.tree.leaves(x)

    means = {}
    whole_deltas = {}
    for i, axis in enumerate(_list_axes(z, x)):
        if axis is None:
            whole_deltas[i] = model_delta(z_leaves[i], x_leaves[i])
        else:
            deltas = upcast(z_leaves[i])[None] - upcast(parts.collect_parts(x_leaves[i], axis))
            means[i] = worker.ordered_sum(deltas) / worker.count()

    means |= reduction.mean(whole_deltas)
    return structure.unflatten(means[i] for i in range(len(z_leaves)))


def gather_like(z: Params, whole: Params) -> Params:
    """The whole of z, which has the shapes of `whole`."""
    return _map_shards(parts.join_parts, z, _list_axes(z, whole))


def shard_like(x: Params, z: Params) -> Params:
    """This worker's shards of x, of the leaves that are sharded in z."""

    def take_shard(x: jax.Array, axis: int) -> jax.Array:
        length = x.shape[axis] // worker.count()
        return lax.dynamic_slice_in_dim(x, worker.index() * length, length, axis)

    return _map_shards(take_shard, x, _list_axes(z, x))


def _list_axes(z: Params, whole: Params) -> list[int | None]:
    return list(map(find_shard_axis, jax.tree.leaves(z), jax.tree.leaves(whole), strict=True))


def _map_shards(
    function: Callable[[jax.Array, int], jax.Array], tree: Params, axes: list[int | None]
) -> Params:
    leaves, structure = jax.tree.flatten(tree)
    pairs = zip(leaves, axes, strict=True)
    return structure.unflatten(x if axis is None else function(x, axis) for x, axis in pairs)


def runs_on_shards(outer: optax.GradientTransformation, whole: Params, shards: Params) -> bool:
    """Whether an optimizer is elementwise, so that it gives shards of these shapes the same results."""
    leaves, structure = jax.tree.flatten((whole, shards))
    shapes = tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves)
    return _analyze(outer.init, outer.update, structure, shapes, worker.count())


@functools.lru_cache(maxsize=64)
def _analyze(
    init: Any, update: Any, structure: Any, shapes: tuple[jax.ShapeDtypeStruct, ...], _workers: int
) -> bool:
    outer = optax.GradientTransformation(init, update)
    whole, shards = structure.unflatten(shapes)
    with jax.numpy_dtype_promotion("standard"):
        try:
            on_whole = trace_optimizer(outer, whole, with_loss=False)
            on_shards = trace_optimizer(outer, shards, with_loss=False)
        except STRUCTURE_ERRORS:  # The optimizer communicates, or works only for certain shapes.
            return False
    return is_same_on_shards(on_whole, on_shards, ())
