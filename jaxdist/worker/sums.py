"""Sums and means over all workers, accumulated in at least float32."""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker import devices
from jaxdist.worker.collectives import all_to_all, gather
from jaxdist.worker.lanes import communicate
from jaxdist.worker.precision import accumulation_dtype
from jaxdist.worker.scope import (
    alive,
    count,
    current,
    index,
    present,
    present_count,
    require_communication,
)


def mean(tree: PyTree, dtype: Any = None) -> PyTree:
    """The mean over all workers, the same for every worker, so it may go into the shared state.

    Dtypes below float32 are accumulated in float32 and cast back; the mean of integers and booleans is
    float32. Under `jd.faulty` it is the mean over the present workers, and 0 if there are none.

    Args:
      tree: this worker's arrays.
      dtype: the floating-point type in which they are sent and summed. None means at least float32.
    """
    require_communication("mean")
    workers = present_count()

    def result_dtype(x: jax.Array) -> Any:
        return x.dtype if jnp.issubdtype(x.dtype, jnp.inexact) else jnp.dtype(jnp.float32)

    def to_term(x: jax.Array) -> jax.Array:
        return _zero_if_dropped_out(x.astype(dtype or accumulation_dtype(result_dtype(x))))

    arrays = jax.tree.map(jnp.asarray, tree)
    terms = jax.tree.map(to_term, arrays)
    if dtype is None:
        means = _sum(terms, "mean", over=workers)
    else:
        # Only the sum is rounded to `dtype`. The division has the full precision.
        wide_dtypes = jax.tree.map(lambda x: accumulation_dtype(result_dtype(x)), arrays)
        totals = jax.tree.map(lax.convert_element_type, _sum(terms, "mean"), wide_dtypes)
        divisor = jnp.maximum(workers, 1)
        means = jax.tree.map(lambda x: x / divisor.astype(x.dtype), totals)
    return jax.tree.map(lambda x, mean: mean.astype(result_dtype(x)), arrays, means)


def group_mean(tree: PyTree, groups: int) -> PyTree:
    """The mean over this worker's group, as in `mean`; it is this worker's own value.

    Args:
      tree: this worker's floating-point arrays.
      groups: the number of equal groups of workers with neighboring indices; it divides `count()`.
    """
    require_communication("group_mean")
    size = count() // groups
    group = index() // size

    def lanes(block: jax.Array) -> jax.Array:
        # `unit` devices together hold a whole number of groups. Each adds its lanes into a row for each of
        # these groups.
        lane_count = len(block)
        unit = math.lcm(size, lane_count) // lane_count
        run_length = math.gcd(size, lane_count)  # So many lanes are certainly in one group.
        run_sums = jax.vmap(ordered_sum)(block.reshape(-1, run_length, *block.shape[1:]))

        first_lane = (devices.index() % unit) * lane_count
        lane_groups = (first_lane + jnp.arange(lane_count, dtype=jnp.int32)) // size
        groups_per_unit = unit * lane_count // size
        group_sums = jax.ops.segment_sum(run_sums, lane_groups[::run_length], groups_per_unit)
        return devices.sum_among(group_sums, unit)[lane_groups]

    terms = jax.tree.map(_to_term, tree)
    if current().reproducible:
        totals = jax.tree.map(
            lambda x: ordered_sum(lax.dynamic_slice_in_dim(x, group * size, size)), gather(terms)
        )
    else:
        plain = partial(devices.sum_among, count=size)
        totals = communicate("group_mean", terms, plain=plain, lanes=lanes, shape=lambda x: x)

    members = jnp.maximum(present().reshape(groups, size).sum(1)[group], 1)
    return jax.tree.map(lambda x, t: (t / members.astype(t.dtype)).astype(x.dtype), tree, totals)


def integer_mean(x: jax.Array, *, active: jax.Array | None = None) -> jax.Array:
    """The mean over all workers of integers, rounded to integers of the same dtype.

    It is also exact from 2^24 on, where `mean`, which uses float32, is not.

    Args:
      x: this worker's integers.
      active: whether this worker takes part, or for which entries of the first axes; where not, `x` is 0.
        None means all workers do.
    """
    n = jnp.asarray(present_count() if active is None else sum(active))
    n = jnp.maximum(jnp.expand_dims(n, range(n.ndim, x.ndim)), 1)
    return integer_mean_of(sum(integer_terms(x, n)), n, x.dtype)


def integer_terms(x: jax.Array, count: int | jax.Array) -> jax.Array:
    """The quotient and remainder of `x / count`, `[2, ...]`: a sum of `count` of them does not overflow."""
    x = _upcast_integers(x)
    n = jnp.asarray(count, x.dtype)
    return jnp.stack([x // n, x % n])


def integer_mean_of(total: jax.Array, count: int | jax.Array, dtype: Any) -> jax.Array:
    """The rounded mean of `count` integers, from the sum of their `integer_terms`."""
    n = jnp.asarray(count, total.dtype)
    quotients = total[0]
    remainders = total[1]
    return (quotients + (2 * remainders + n) // (2 * n)).astype(dtype)


def sum(tree: PyTree) -> PyTree:
    """The sum over all workers, the same for every worker, so it may go into the shared state.

    Dtypes below float32 are accumulated in float32 and cast back. Integers and booleans are summed as
    integers of at least 32 bits, as in `jnp.sum`. Under `jd.faulty` it is the sum over the present workers.
    """
    arrays = jax.tree.map(lambda x: _upcast_integers(jnp.asarray(x)), tree)
    totals = _sum(jax.tree.map(_to_term, arrays), "sum")
    return jax.tree.map(lambda x, total: total.astype(x.dtype), arrays, totals)


def _upcast_integers(x: jax.Array) -> jax.Array:
    """Casts small integers and booleans to the dtype of their `jnp.sum`, to avoid overflow."""
    if jnp.issubdtype(x.dtype, jnp.inexact):
        return x
    return x.astype(jax.eval_shape(jnp.sum, x).dtype)


def _to_term(x: jax.Array) -> jax.Array:
    """This worker's term of a sum, in the dtype in which it is accumulated."""
    return _zero_if_dropped_out(x.astype(accumulation_dtype(x.dtype)))


def _zero_if_dropped_out(x: jax.Array) -> jax.Array:
    mask = alive()
    return x if mask is None else jnp.where(mask[index()], x, jnp.zeros_like(x))


def _sum(tree: PyTree, name: str, *, over: int | jax.Array = 1) -> PyTree:
    """The sum over all workers, divided by `over`: 1, or the number of workers or of present workers."""
    if not isinstance(over, int):
        divisor = jnp.maximum(over, 1)
        return jax.tree.map(lambda x: x / divisor.astype(x.dtype), _sum(tree, name))
    if current().reproducible:
        return jax.tree.map(lambda x: _divide(ordered_sum(x), over), gather(tree, name))

    def alike(x: jax.Array, lanes: int) -> jax.Array:
        if over == 1:
            return devices.sum(x * lanes)
        return _divide(devices.sum(x), over // lanes)

    return communicate(
        name,
        tree,
        plain=lambda x: _divide(devices.sum(x), over),
        lanes=lambda block: _divide(devices.sum(ordered_sum(block)), over),
        shape=lambda x: x,
        common=True,
        alike=alike,
    )


def _divide(x: jax.Array, by: int) -> jax.Array:
    return x if by == 1 else lax.div(x, x.dtype.type(by))


def ordered_sum(x: jax.Array) -> jax.Array:
    """The sum over the leading axis, as a fixed tree of additions that does not depend on the machine.

    On CPU, XLA is about fifty times slower at reducing a leading axis than at adding two halves of it:
    `x.sum(0)` of `[2, 784, 64]` took 1,000 us, this function 20 us. All sums over workers on the same
    device use it.

    >>> float(ordered_sum(jnp.arange(5.0)))
    10.0
    """
    # NumPy-style indexing takes four times as long to trace, and this runs for every array.
    while len(x) > 1:
        half = len(x) // 2
        pair_sums = lax.add(lax.slice_in_dim(x, 0, half), lax.slice_in_dim(x, half, 2 * half))
        if len(x) % 2:
            x = lax.concatenate([pair_sums, lax.slice_in_dim(x, 2 * half, len(x))], 0)
        else:
            x = pair_sums
    return lax.squeeze(x, (0,))


def reduce_scatter(tree: PyTree, dtype: Any = None, *, axis: int = 0) -> PyTree:
    """The sum over workers (under `jd.faulty`: the present ones), of which each worker gets one shard.

    Args:
      tree: leaves `[count() * n, ...]`; worker `i` gets rows `i * n` to `(i + 1) * n`.
      dtype: see `mean`.
      axis: the axis that is split, in place of the leading one.

    Returns:
      Leaves `[n, ...]`, this worker's own, in the dtypes of `sum`.

    Raises:
      Refused: the size of that axis is not a multiple of the number of workers.
    """
    return jax.tree.map(lambda x: _reduce_scatter(x, dtype, axis), tree)


def _reduce_scatter(x: jax.Array, dtype: Any, axis: int) -> jax.Array:
    require_communication("reduce_scatter")
    workers = count()
    x = _upcast_integers(jnp.asarray(x))
    if not -x.ndim <= axis < x.ndim or x.shape[axis] % workers:
        raise Refused(
            f"reduce_scatter was given shape {x.shape}; the size of its axis {axis} must be a multiple of "
            f"the {workers} workers: pad it"
        )

    axis %= x.ndim
    size = x.shape[axis] // workers

    def split_shards(x: jax.Array, count: int) -> jax.Array:
        split = x.reshape(*x.shape[:axis], count, size, *x.shape[axis + 1 :])
        return jnp.moveaxis(split, axis, 0)

    term = _zero_if_dropped_out(x.astype(dtype or accumulation_dtype(x.dtype)))
    if current().reproducible or not x.size:  # XLA scatters no empty array
        return ordered_sum(all_to_all(split_shards(term, workers))).astype(x.dtype)

    shard = communicate(
        "reduce_scatter",
        term,
        plain=lambda x: devices.reduce_scatter(x, axis),
        lanes=lambda block: split_shards(
            devices.reduce_scatter(ordered_sum(block), axis), len(block)
        ),
        shape=lambda x: lax.slice_in_dim(x, 0, size, axis=axis),
    )
    return shard.astype(x.dtype)
