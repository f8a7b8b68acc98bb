"""Shards of the parameters, one for each worker, for sharded servers and optimizers.

`split` makes flat ones: leaves of the same dtype are concatenated, padded with zeros to a multiple of the
number of workers, and cut into equal rows. `rows` cuts every leaf separately, along an axis that is divisible
by the number of workers, because accelerators store arrays in tiles, and flattening would copy them. Row i
belongs to worker i.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.simulation import faults
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets
from jaxdist.worker.precision import widened


def split(tree: PyTree, workers: int) -> list[jax.Array]:
    """Splits a pytree into one array `[workers, ...]` for each dtype.

    >>> [rows.shape for rows in split({"w": jnp.ones((3, 2)), "b": jnp.ones(3)}, 4)]
    [(4, 3)]
    """
    leaves = jax.tree.leaves(tree)
    rows = []
    for members in _by_dtype(leaves):
        flat = jnp.concatenate([leaves[i].ravel() for i in members])
        rows.append(jnp.pad(flat, (0, -len(flat) % workers)).reshape(workers, -1))
    return rows


def join(rows: list[jax.Array], like: PyTree) -> PyTree:
    """The inverse of `split`; `like` gives the structure, shapes and dtypes."""
    leaves, structure = jax.tree.flatten(like)
    out: list[Any] = [None] * len(leaves)
    for members, table in zip(_by_dtype(leaves), rows, strict=True):
        ends = np.cumsum([leaves[i].size for i in members]).tolist()
        for i, part in zip(members, jnp.split(table.ravel(), ends)[:-1], strict=True):
            out[i] = part.reshape(leaves[i].shape)
    return jax.tree.unflatten(structure, out)


def _by_dtype(leaves: list[Any]) -> list[list[int]]:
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

    def of_leaf(x: jax.Array) -> jax.Array:
        axis = 0 if leading else axis_of(x.shape, workers)
        return split(x, workers)[0] if axis is None else cut(x, axis, workers)

    return jax.tree.map(of_leaf, tree)


def from_rows(x: Any, shape: tuple[int, ...], leading: bool = False) -> Any:
    """The inverse of `rows` for one leaf of this shape; works on NumPy and JAX arrays."""
    axis = 0 if leading else axis_of(shape, len(x))
    if axis is None:
        return x.reshape(-1)[: math.prod(shape)].reshape(shape)
    return x.transpose(*range(1, axis + 1), 0, *range(axis + 1, x.ndim)).reshape(shape)


def axis_of(shape: tuple[int, ...], workers: int) -> int | None:
    """The longest axis that is divisible by `workers`; of three or more, the leading one is the last choice.

    A scan computes the gradient of `[layers, inputs, outputs]` layer by layer. If every worker has a part of
    each layer, a layer can be sent while the next is computed (`execution/overlap_reduce_scatter.py`).

    >>> axis_of((8, 4), 4), axis_of((16, 4, 8), 4), axis_of((8, 3, 3), 4), axis_of((3,), 4)
    (0, 2, 0, None)
    """
    fits = [axis for axis, size in enumerate(shape) if size % workers == 0]
    return max(fits, key=lambda axis: shape[axis] * (axis > 0 or len(shape) < 3), default=None)


def cut(x: Any, axis: int, workers: int) -> Any:
    """Splits an array along an axis: `[workers, ...]`."""
    parts = x.reshape(*x.shape[:axis], workers, x.shape[axis] // workers, *x.shape[axis + 1 :])
    return parts.transpose(axis, *range(axis), *range(axis + 1, parts.ndim))


def share(tree: PyTree) -> PyTree:
    """This worker's row of `rows`."""
    workers, me = worker.count(), worker.index()

    def of_leaf(x: jax.Array) -> jax.Array:
        if (axis := axis_of(x.shape, workers)) is None:
            return split(x, workers)[0][me]
        size = x.shape[axis] // workers
        return lax.dynamic_slice_in_dim(x, me * size, size, axis)

    return jax.tree.map(of_leaf, tree)


def unpadded(length: int, whole: int) -> jax.Array | None:
    """Which of this worker's `length` rows are among the first `whole` of all workers; None if all are."""
    if length * worker.count() == whole:
        return None
    return worker.index() * length + jnp.arange(length, dtype=jnp.int32) < whole


def with_finite_padding(new: jax.Array, old: jax.Array, whole: int) -> jax.Array:
    """This worker's shard of an optimizer state, with the old values where the padding is not finite.

    The gradient of padding is zero, which `g / abs(g)` turns into NaN, and a state with NaN is not saved.
    """
    real = unpadded(len(new), whole)
    if real is None or not jnp.issubdtype(new.dtype, jnp.floating):
        return new
    real = jnp.expand_dims(real, range(1, new.ndim))
    return jnp.where(real | jnp.isfinite(new), new, old.astype(new.dtype))


def _large_leaf_axes(leaves: list[jax.Array], leading: bool) -> dict[int, int]:
    """The split axis of each large leaf, by its index. These are sent unchanged, to save a copy on TPUs."""
    axes = {i: 0 if leading else axis_of(x.shape, worker.count()) for i, x in enumerate(leaves)}
    return {i: axis for i, axis in axes.items() if axis is not None and buckets.is_large(leaves[i])}


def scattered_mean(tree: PyTree, dtype: Any = None, *, leading: bool = False) -> PyTree:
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
    wide = widened(leaves)
    sums = {
        i: worker.reduce_scatter(wide[i], dtype, axis=axis)
        for i, axis in _large_leaf_axes(wide, leading).items()
    }
    others = {i: x for i, x in enumerate(wide) if i not in sums}
    buffers, restore = buckets.pack(rows(others, workers, leading), leading=1)
    sums |= {i: x[0] for i, x in restore(worker.reduce_scatter(buffers, dtype)).items()}
    return structure.unflatten((sums[i] / workers).astype(x.dtype) for i, x in enumerate(leaves))


def gathered(tree: PyTree, like: PyTree, *, leading: bool = False) -> PyTree:
    """The whole arrays, the same for every worker, from each worker's row of `rows`.

    Args:
      tree: this worker's shards.
      like: the shapes of the whole arrays.
      leading: see `rows`.

    Communication:
      One all-gather with every leaf once, in its own dtype, small leaves together; a ring moves W - 1 times
      that in and out of every worker.
    """
    parts, (leaves, structure) = jax.tree.leaves(tree), jax.tree.flatten(like)
    whole = {
        i: worker.all_gather(parts[i], axis=axis)
        for i, axis in _large_leaf_axes(leaves, leading).items()
    }
    others = {i: x[None] for i, x in enumerate(parts) if i not in whole}
    buffers, restore = buckets.pack(others, leading=1)
    stacked = restore([x[:, 0] for x in worker.all_gather(buffers)])
    whole |= {i: from_rows(x, leaves[i].shape, leading) for i, x in stacked.items()}
    return structure.unflatten(whole[i] for i in range(len(leaves)))
