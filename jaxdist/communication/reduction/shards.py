"""Shards of the parameters, one for each worker, for sharded servers and optimizers.

`split` makes flat ones: leaves of the same dtype are concatenated, padded with zeros to a multiple of the
number of workers, and cut into equal rows. `rows` cuts every leaf separately, along an axis that is divisible
by the number of workers, because accelerators store arrays in tiles, and flattening would copy them. Row i
belongs to worker i.

If a worker has several devices, they split the other axes of a leaf while it is cut. If those do not divide
among them, as in a vector, the rows are made as flat arrays, and get their shape afterwards.
"""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec
from jax.typing import DTypeLike

from jaxdist import worker
from jaxdist.simulation import faults
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets, flat, layout, segments
from jaxdist.worker.precision import upcast


def split(tree: PyTree, workers: int) -> list[jax.Array]:
    """Splits a pytree into one array `[workers, ...]` for each dtype.

    >>> [rows.shape for rows in split({"w": jnp.ones((3, 2)), "b": jnp.ones(3)}, 4)]
    [(4, 3)]
    """
    leaves = jax.tree.leaves(tree)
    return [
        _make_table([leaves[i] for i in members], workers) for members in _group_by_dtype(leaves)
    ]


def _make_table(leaves: list[jax.Array], workers: int) -> jax.Array:
    size = sum(x.size for x in leaves)
    if len(leaves) == 1:
        return flat.to_parts(leaves[0], workers)
    if not layout.is_split(size):
        return flat.to_parts(segments.concatenate_flat(leaves, size), workers)
    row_size = (size + workers - 1) // workers
    parts = segments.regroup([flat.flatten(x) for x in leaves], [row_size] * workers)
    return layout.split(jnp.stack(parts), 1)


def join(rows: list[jax.Array], like: PyTree) -> PyTree:
    """The inverse of `split`; `like` gives the structure, shapes and dtypes."""
    leaves, structure = jax.tree.flatten(like)
    out: list[Any] = [None] * len(leaves)
    for members, table in zip(_group_by_dtype(leaves), rows, strict=True):
        sizes = [leaves[i].size for i in members]
        if layout.is_split(table.size):
            parts = segments.regroup([*layout.split(table, 1)], sizes)
        else:
            parts = jnp.split(table.ravel(), np.cumsum(sizes).tolist())[:-1]
        for i, part in zip(members, parts, strict=True):
            out[i] = flat.unflatten(part, leaves[i].shape)
    return jax.tree.unflatten(structure, out)


def _group_by_dtype(leaves: list[Any]) -> list[list[int]]:
    groups: dict[Any, list[int]] = {}
    for i, x in enumerate(leaves):
        groups.setdefault(x.dtype, []).append(i)
    return list(groups.values())


def rows(tree: PyTree, workers: int, leading: bool = False) -> PyTree:
    """Splits every leaf separately into `[workers, ...]`, which keeps the pytree structure.

    With `leading`, leaves are split along their leading axis, which must be divisible by `workers`.

    >>> jax.tree.map(jnp.shape, rows({"w": jnp.ones((3, 8)), "b": jnp.ones(3)}, 4))
    {'b': (4, 1), 'w': (4, 3, 2)}
    """

    def split_leaf(x: jax.Array) -> jax.Array:
        axis = 0 if leading else choose_shard_axis(x.shape, workers)
        if axis is None:
            return flat.to_parts(x, workers)
        if not _is_cut_flat(x.shape, axis):
            return cut(_unshard_axis(x, axis), axis, workers)
        x = jnp.moveaxis(x, axis, 0)
        unflatten = partial(flat.unflatten, shape=(len(x) // workers, *x.shape[1:]))
        return jnp.moveaxis(jax.vmap(unflatten)(flat.to_parts(x, workers)), 1, axis + 1)

    return jax.tree.map(split_leaf, tree)


def from_rows(x: Any, shape: tuple[int, ...], leading: bool = False) -> Any:
    """The inverse of `rows` for one leaf of this shape; works on NumPy and JAX arrays."""
    axis = 0 if leading else choose_shard_axis(shape, len(x))
    if axis is None:
        return flat.unflatten(x, shape)
    if _is_cut_flat(shape, axis):
        x = jnp.moveaxis(x, axis + 1, 1)
        whole = flat.unflatten(jax.vmap(flat.flatten)(x), (shape[axis], *x.shape[2:]))
        return jnp.moveaxis(whole, 0, axis)
    whole = x.transpose(*range(1, axis + 1), 0, *range(axis + 1, x.ndim)).reshape(shape)
    return _unshard_axis(whole, axis)


def _spec_without(shape: tuple[int, ...], axis: int) -> PartitionSpec:
    """The layout of a leaf, with the mesh axes of one dimension moved to others that they divide."""
    names = layout.axes_by_dimension(layout.infer_spec(shape), len(shape))
    names[axis] = ()
    return layout.complete_spec((*shape[:axis], 1, *shape[axis + 1 :]), names, layout.axes())


def _unshard_axis(x: jax.Array, axis: int) -> jax.Array:
    """Moves a leaf so that every device can cut its own shard along an axis."""
    if not layout.is_split(x.size):
        return x
    return lax.with_sharding_constraint(x, _spec_without(x.shape, axis))


def _is_cut_flat(shape: tuple[int, ...], axis: int) -> bool:
    """Whether the devices of a worker cannot split a leaf without this axis."""
    if not layout.is_split(math.prod(shape)):
        return False
    return len(jax.tree.leaves([*_spec_without(shape, axis)])) < len(layout.axes())


def choose_shard_axis(shape: tuple[int, ...], workers: int) -> int | None:
    """The longest axis that is divisible by `workers`; of three or more, the leading one is the last choice.

    A scan computes the gradient of `[layers, inputs, outputs]` layer by layer. If every worker has a part of
    each layer, it can be sent while the next is computed (`execution/rewrites/overlap_gradients.py`).

    >>> tuple(choose_shard_axis(shape, 4) for shape in [(8, 4), (16, 4, 8), (8, 3, 3), (3,)])
    (0, 2, 0, None)
    """

    def priority(axis: int) -> int:
        may_count_layers = axis == 0 and len(shape) >= 3
        return 0 if may_count_layers else shape[axis]

    divisible = [axis for axis, size in enumerate(shape) if size % workers == 0]
    return max(divisible, key=priority, default=None)


def cut(x: Any, axis: int, workers: int) -> Any:
    """Splits an array along an axis: `[workers, ...]`."""
    parts = x.reshape(*x.shape[:axis], workers, x.shape[axis] // workers, *x.shape[axis + 1 :])
    return parts.transpose(axis, *range(axis), *range(axis + 1, parts.ndim))


def own_row(table: jax.Array) -> jax.Array:
    """This worker's row of an array `[workers, ...]`; plain indexing would want int64 for long rows."""
    return lax.dynamic_index_in_dim(table, worker.index(), keepdims=False)


def take_own_shard(tree: PyTree) -> PyTree:
    """This worker's row of `rows`."""
    workers = worker.count()
    me = worker.index()

    def slice_leaf(x: jax.Array) -> jax.Array:
        axis = choose_shard_axis(x.shape, workers)
        if axis is None or layout.is_split(x.size):
            return own_row(rows(x, workers))
        size = x.shape[axis] // workers
        return lax.dynamic_slice_in_dim(x, me * size, size, axis)

    return jax.tree.map(slice_leaf, tree)


def mask_data_rows(length: int, whole: int) -> jax.Array | None:
    """Which of this worker's `length` rows are among the first `whole` of all workers; None if all are."""
    if length * worker.count() == whole:
        return None
    # This is computed in NumPy, because `whole` may exceed int32.
    counts = np.clip(whole - np.arange(worker.count()) * length, 0, length)
    positions = jnp.arange(length, dtype=jnp.int32)
    return positions < jnp.asarray(counts.tolist(), jnp.int32)[worker.index()]


def with_finite_padding(new: jax.Array, old: jax.Array, whole: int) -> jax.Array:
    """This worker's shard of an optimizer state, with the old values where the padding is not finite.

    The gradient of padding is zero, which `g / abs(g)` turns into NaN, and a state with NaN is not saved.
    """
    is_data = mask_data_rows(len(new), whole)
    if is_data is None or not jnp.issubdtype(new.dtype, jnp.floating):
        return new
    is_data = jnp.expand_dims(is_data, range(1, new.ndim))
    return jnp.where(is_data | jnp.isfinite(new), new, old.astype(new.dtype))


def _large_leaf_axes(leaves: list[jax.Array], leading: bool) -> dict[int, int]:
    """The split axis of each large leaf, by its index. These are sent unchanged, to save a copy on TPUs."""
    axes = {}
    for i, x in enumerate(leaves):
        if not x.size:
            continue
        axis = 0 if leading else choose_shard_axis(x.shape, worker.count())
        if axis is not None and buckets.is_large(x) and not _is_cut_flat(x.shape, axis):
            axes[i] = axis
    return axes


def scattered_mean(
    tree: PyTree, dtype: DTypeLike | None = None, *, leading: bool = False
) -> PyTree:
    """The mean over all workers, of which each worker keeps its row of `rows`.

    Args:
      tree: this worker's arrays, floating point.
      dtype: the floating-point type in which they are sent and summed; None: at least float32.
      leading: see `rows`.

    Returns:
      This worker's shards. Dtypes below float32 are averaged in float32 and cast back.

    Raises:
      Refused: workers may drop out (`jd.faulty`); no other worker would have their rows.

    Communication:
      One reduce-scatter with every leaf once, in at least float32, small leaves together; a ring moves
      (W - 1) / W of that in and out of every worker.
    """
    faults.refuse_away(
        "each shard of the optimizer state is on one worker only",
        "write jd.all_reduce(optimizer), or faults that lose messages only: jd.faults.link_loss(0.01, "
        "seed=0)",
    )

    workers = worker.count()
    leaves, structure = jax.tree.flatten(tree)
    wide = upcast(leaves)
    sums = {
        i: worker.reduce_scatter(_unshard_axis(wide[i], axis), dtype, axis=axis)
        for i, axis in _large_leaf_axes(wide, leading).items()
    }

    others = {i: x for i, x in enumerate(wide) if i not in sums}
    buffers, unpack = buckets.pack(rows(others, workers, leading), leading=1)
    sums |= {i: x[0] for i, x in unpack(worker.reduce_scatter(buffers, dtype)).items()}
    return structure.unflatten((sums[i] / workers).astype(x.dtype) for i, x in enumerate(leaves))


def gather_shards(tree: PyTree, like: PyTree, *, leading: bool = False) -> PyTree:
    """The whole arrays, the same for every worker, from each worker's row of `rows`.

    Args:
      tree: this worker's shards.
      like: the shapes of the whole arrays.
      leading: see `rows`.

    Communication:
      One all-gather with every leaf once, in its own dtype, small leaves together; a ring moves W - 1 times
      that in and out of every worker.
    """
    parts = jax.tree.leaves(tree)
    leaves, structure = jax.tree.flatten(like)
    whole = {
        i: worker.all_gather(parts[i], axis=axis)
        for i, axis in _large_leaf_axes(leaves, leading).items()
    }

    others = {i: x[None] for i, x in enumerate(parts) if i not in whole}
    buffers, unpack = buckets.pack(others, leading=1)
    stacked = unpack([x[:, 0] for x in worker.all_gather(buffers)])
    whole |= {i: from_rows(x, leaves[i].shape, leading) for i, x in stacked.items()}
    return structure.unflatten(whole[i] for i in range(len(leaves)))
