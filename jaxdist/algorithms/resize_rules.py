"""Conversions of an algorithm's state when the number of workers changes (`jd.resize`)."""

import math
from collections.abc import Callable
from functools import partial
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
from jaxdist.worker.precision import widened


def averaged(old: PyTree, fresh: PyTree) -> PyTree:
    """Gives every new worker the mean of the old workers' leaves, which preserves the mean.

    Integers are rounded. Each worker gets its own key, folded from one of the old keys.

    >>> averaged({"m": np.array([1.0, 2.0, 6.0])}, {"m": np.zeros(2)})
    {'m': array([3., 3.])}
    """
    if jax.tree.structure(old) != jax.tree.structure(fresh):
        raise Refused(
            f"the state of the workers has the structure {jax.tree.structure(old)}, expected "
            f"{jax.tree.structure(fresh)}: it belongs to another algorithm; write "
            "after.init(before.readout(state)), which keeps only the parameters"
        )
    return jax.tree.map(_mean, old, fresh)


def _mean(old: Any, fresh: Any) -> Any:
    if isinstance(old, Tracer):  # a large leaf, which stays on its devices
        is_whole = not jnp.issubdtype(old.dtype, jnp.inexact)
        mean = worker.ordered_sum(old.astype(jnp.float32) if is_whole else widened(old)) / len(old)
        mean = jnp.rint(mean) if is_whole else mean
        return jnp.broadcast_to(mean.astype(fresh.dtype), (len(fresh), *mean.shape))
    if may_be_raw_key(fresh) and fresh.ndim > 1 and (fresh != fresh[:1]).any():
        # Only keys differ between workers in an initial state.
        keys = map(jax.random.wrap_key_data, (jnp.asarray(old), jnp.asarray(fresh)))
        return np.asarray(jax.random.key_data(_mean(*keys)))
    if is_key(fresh):
        rows = np.arange(len(fresh)) % len(old)
        index = np.broadcast_to(
            np.arange(len(fresh))[(slice(None), *[None] * (old.ndim - 1))], fresh.shape
        )
        return jax.vmap(jax.random.fold_in)(old[rows].ravel(), index.ravel()).reshape(fresh.shape)
    mean = np.mean(old, axis=0, dtype=np.float64)
    if not jnp.issubdtype(fresh.dtype, jnp.inexact):
        mean = np.rint(mean)
    return np.broadcast_to(mean.astype(fresh.dtype), (len(fresh), *mean.shape))


def reshard(old: PyTree, fresh: PyTree) -> PyTree:
    """Splits vectors, of which every worker holds an equal shard, over the new workers.

    The last axis is the sharded one; padding at the end of the last shard is ignored. Leaves that hold one
    number for each worker are averaged.

    >>> reshard(np.array([[1.0, 2.0], [3.0, 0.0]]), np.zeros((3, 1))).ravel()
    array([1., 2., 3.])
    """

    def cut(old: Any, fresh: Any) -> Any:
        if fresh.ndim < 2:
            return _mean(old, fresh)
        if _is_spread(fresh):
            return layout.in_each_worker(_regrouped, old, fresh)
        numpy: Any = jnp if isinstance(old, Tracer) or isinstance(fresh, Tracer) else np
        whole, new = (numpy.moveaxis(numpy.asarray(x), 0, -2) for x in (old, fresh))
        whole, shape = whole.reshape(*whole.shape[:-2], -1), new.shape
        new = new.reshape(*shape[:-2], -1)
        size = min(whole.shape[-1], new.shape[-1])
        joined = numpy.concatenate([whole[..., :size], new[..., size:]], axis=-1)
        return numpy.moveaxis(joined.reshape(shape), -2, 0)

    return jax.tree.map(cut, old, fresh)


def recut(old: PyTree, fresh: PyTree, whole: PyTree) -> PyTree:
    """Splits arrays, of which every worker holds its row of `shards.rows`, over the new workers.

    A leaf that every worker holds whole, such as the count of a schedule, is copied. Where a shard is padded,
    the padding is that of `fresh`.

    Args:
      old: leaves `[workers, ...]`.
      fresh: the same for the new workers.
      whole: leaves with the shapes of the arrays that were split.

    >>> recut(np.array([[1.0, 2.0], [3.0, 0.0]]), np.zeros((3, 1)), np.zeros(3)).ravel()
    array([1., 2., 3.])
    """

    def of_leaf(old: Any, fresh: Any, like: Any) -> Any:
        numpy: Any = jnp if isinstance(old, Tracer) or isinstance(fresh, Tracer) else np
        if old.shape[1:] == like.shape == fresh.shape[1:]:
            return numpy.broadcast_to(old[:1], fresh.shape)
        if _is_spread(fresh):
            return layout.in_each_worker(partial(_cut_again, shape=like.shape), old, fresh)
        made = shards.from_rows(old, like.shape)
        axis = shards.axis_of(like.shape, len(fresh))
        if axis is not None:
            return shards.cut(made, axis, len(fresh))
        flat = [made.reshape(-1), fresh.reshape(-1)[made.size :]]
        return numpy.concatenate(flat).reshape(fresh.shape)

    return jax.tree.map(of_leaf, old, fresh, whole)


def _is_spread(x: Any) -> bool:
    """Whether a leaf is traced for a mesh on which a worker has several devices."""
    sizes = jax.typeof(x).sharding.mesh.shape if isinstance(x, Tracer) else {}
    return worker.AXIS in sizes and math.prod(sizes.values()) > sizes[worker.AXIS]


def _regrouped(old: jax.Array, fresh: jax.Array) -> jax.Array:
    if old.ndim > 2:  # a history of vectors, which are converted one after the other
        each = tuple(layout.split(x, -1).swapaxes(0, 1) for x in (old, fresh))
        return layout.split(jax.lax.map(lambda pair: _regrouped(*pair), each), -1).swapaxes(0, 1)
    rows = segments.regrouped([*layout.split(old, 1)], [fresh.shape[1]] * len(fresh))
    return _with_padding(jnp.stack(rows), fresh, old.size)


def _cut_again(old: jax.Array, fresh: jax.Array, *, shape: tuple[int, ...]) -> jax.Array:
    rows = shards.rows(shards.from_rows(old, shape), len(fresh))
    return rows if rows.size == math.prod(shape) else _with_padding(rows, fresh, math.prod(shape))


def _with_padding(rows: jax.Array, fresh: jax.Array, size: int) -> jax.Array:
    """The first `size` entries of a table, followed by those of `fresh`."""
    count, length = rows.shape
    real = np.clip(size - np.arange(count) * length, 0, length).astype(np.uint32)
    is_real = jnp.arange(length, dtype=jnp.uint32)[None] < real[:, None]
    return layout.split(jnp.where(is_real, rows, fresh), 1)


def residuals(old: PyTree, fresh: PyTree) -> PyTree:
    """Converts the residuals of error feedback: the first is averaged, and the second is resharded."""
    if isinstance(fresh, FeedbackResidual):
        first, second = averaged(old.first, fresh.first), reshard(old.second, fresh.second)
        return FeedbackResidual(first, second)
    return averaged(old, fresh)


def by_field(**conversions: Callable[[PyTree, PyTree], PyTree]) -> Callable[[Any, Any], Any]:
    """A conversion of a NamedTuple that applies a function to each named field, and resets all others.

    >>> from jaxdist.algorithms.decentralized.gossip import GossipLocal
    >>> convert = by_field(params=averaged)
    >>> convert(GossipLocal(np.array([1.0, 3.0]), 5), GossipLocal(np.zeros(1), 0))
    GossipLocal(params=array([2.]), inner=0, compensation=())
    """

    def convert(old: Any, fresh: Any) -> Any:
        return fresh._replace(
            **{
                name: of_field(getattr(old, name), getattr(fresh, name))
                for name, of_field in conversions.items()
            }
        )

    return convert


def keep_shared(local: Callable[[PyTree, PyTree], PyTree], summary: str) -> Resize:
    """A `Resize` that keeps `shared` as it is, and converts `local` by `local(old, fresh)`."""

    def convert(state: State, fresh: State) -> State:
        return State(state.step, state.shared, local(state.local, fresh.local))

    return Resize(convert, summary)


AVERAGED = keep_shared(
    averaged,
    "shared state is kept; every worker continues from the workers' mean parameters and mean optimizer state",
)
REDUCED = keep_shared(
    by_field(residual=residuals),
    "shared state is kept; every worker gets the workers' mean residual of compression",
)
