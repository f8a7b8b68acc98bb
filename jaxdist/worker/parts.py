"""Exchanges the equal parts of an array, of which part i belongs to worker i.

Each worker must have devices of its own. If it has several, each of them sends only its shard of a part.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec

from jaxdist.worker import layout
from jaxdist.worker.scope import count, current


def collect_parts(x: jax.Array, axis: int) -> jax.Array:
    """This worker's part, along an axis, of the array of every worker: `[count(), ...]`."""
    workers = count()
    parts = x.reshape(*x.shape[:axis], workers, x.shape[axis] // workers, *x.shape[axis + 1 :])
    exchange = partial(
        lax.all_to_all, axis_name=current().axis, split_axis=0, concat_axis=0, tiled=True
    )
    spec = _choose_stacked_spec(x.shape, axis)
    return layout.on_shards(exchange, spec, spec)(jnp.moveaxis(parts, axis, 0))


def join_parts(part: jax.Array, axis: int) -> jax.Array:
    """The parts of all workers, concatenated along an axis."""
    shape = (*part.shape[:axis], count() * part.shape[axis], *part.shape[axis + 1 :])
    gather = partial(lax.all_gather, axis_name=current().axis, tiled=True)
    spec = _choose_stacked_spec(shape, axis)
    parts = layout.on_shards(gather, spec, spec)(part[None])
    return layout.shard_like_param(jnp.moveaxis(parts, 0, axis).reshape(shape))


def _choose_stacked_spec(shape: tuple[int, ...], axis: int) -> PartitionSpec:
    """The layout of the stacked parts of an array, which is as near as possible to that of the array."""
    sizes = layout.axes()
    part_shape = (*shape[:axis], shape[axis] // count(), *shape[axis + 1 :])
    names = layout.axes_by_dimension(layout.infer_spec(shape), len(shape))
    if part_shape[axis] % math.prod(sizes[name] for name in names[axis]):
        names[axis] = ()
    return PartitionSpec(None, *layout.complete_spec(part_shape, names, sizes))
