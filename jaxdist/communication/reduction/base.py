"""The interface of a reducer, and the exact mean."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from jaxdist import worker
from jaxdist.compress.base import size_bytes
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets


class Residual(NamedTuple):
    """The state of a reducer.

    Attributes:
      shared: the part that is the same for all workers.
      local: the part of each worker.
    """

    shared: PyTree
    local: PyTree


def mean(tree: PyTree, dtype: DTypeLike | None = None) -> PyTree:
    """The mean over all workers of every leaf, the same for every worker.

        x <- 1/W sum_j x_j

    Dtypes below float32 are accumulated in float32 and cast back. Small leaves of the same dtype are
    reduced together, because between processes every reduction costs a round trip. Under `jd.faulty` it is
    the mean over the workers that are present.

    Args:
      tree: this worker's arrays; the means of integers and booleans are float32.
      dtype: the floating-point type in which they are sent and summed. None means at least float32.

    Returns:
      A pytree like `tree`, the same for every worker, so it may go into the shared state.

    Communication:
      One all-reduce with every leaf once, see `mean_bytes`; a ring moves 2 (W - 1) / W of that in and out of
      every worker.
    """
    leaves, structure = jax.tree.flatten(tree)
    arrays = [*map(jnp.asarray, leaves)]
    # In the dtype in which they are summed, so that all leaves can share a buffer.
    wide = [x.astype(worker.accumulation_dtype(_mean_dtype(x))) for x in arrays]
    buffers, unpack = buckets.pack(wide)
    means = zip(arrays, unpack(worker.mean(buffers, dtype)), strict=True)
    return structure.unflatten(mean.astype(_mean_dtype(x)) for x, mean in means)


def _mean_dtype(x: jax.Array) -> Any:
    """The dtype of the mean of an array over workers: its own, and float32 for integers and booleans."""
    return x.dtype if jnp.issubdtype(x.dtype, jnp.inexact) else jnp.float32


def mean_bytes(tree: PyTree) -> int:
    """The bytes that one worker sends in `mean`: at least 4 for each number, because it sums in float32."""
    return size_bytes([wide_shape(x) for x in jax.tree.leaves(tree)])


class Reducer(NamedTuple):
    """A way to compute the mean over workers, possibly with state.

    Attributes:
      init: `init(tree)` -> the initial `Residual`.
      mean: `mean(tree, residual, *, key, step, remembered=False)` -> (mean, residual). `key` is the same for
        every worker; `step` is the number of means so far; `remembered` is whether the optimizer that gets
        the mean keeps moments, such as a momentum.
      bytes: `bytes(tree, step)` -> the bytes that one worker sends.
      gathers: whether every worker receives the messages of all others, and not their sum.
    """

    init: Callable[[PyTree], Residual]
    mean: Callable[..., tuple[PyTree, Residual]]
    bytes: Callable[[PyTree, int], int]
    gathers: bool = False


def wide_shape(x: Any) -> jax.ShapeDtypeStruct:
    """The shape of a leaf, with the dtype in which it is summed."""
    return jax.ShapeDtypeStruct(x.shape, worker.accumulation_dtype(x.dtype))
