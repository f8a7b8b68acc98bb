"""Lets XLA on CPU compile one kernel for all equal parts that are cut out of an array, such as a bucket.

XLA fuses a slice into each operation that reads it, and shares the code of equal kernels. A static slice has
its offset in that code, so every parameter of a model would get kernels of its own, at 25 ms each. Here the
offsets are operands instead.
"""

from typing import Any

import jax
import numpy as np
from jax import lax

from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import Primitive
from jaxdist.worker.layout import MAX_LENGTH

# Fewer parts compile quickly, and a model's own splits, as of queries, keys and values, stay as they are.
FEWEST_PARTS = 10
FEWEST_ROWS = 4


def choose_rules(*, spread: bool) -> dict[Primitive, Rule]:
    """The rules for a worker. One that is `spread` has no buckets, and may split an axis that is sharded."""
    of_stacks: dict[Primitive, Rule] = {lax.unstack_p: _rewrite_unstack}
    return of_stacks if spread else {**of_stacks, lax.split_p: _rewrite_split}


def _rewrite_split(params: dict[str, Any], x: jax.ShapeDtypeStruct) -> Replacement | None:
    axis = params["axis"]
    sizes = [*map(int, params["sizes"])]
    if len(sizes) < FEWEST_PARTS or x.shape[axis] > MAX_LENGTH:
        return None
    return lambda x: _cut(x, sizes, axis)


def _rewrite_unstack(params: dict[str, Any], x: jax.ShapeDtypeStruct) -> Replacement | None:
    if params["axis"] != 0 or len(x) < FEWEST_ROWS:
        return None
    return lambda x: [lax.squeeze(row, (0,)) for row in _cut(x, [1] * len(x), 0)]


def _cut(x: jax.Array, sizes: list[int], axis: int) -> list[jax.Array]:
    # Without the barrier, XLA would make static slices of these again.
    starts = lax.optimization_barrier([*np.cumsum([0, *sizes[:-1]], dtype=np.int32)])
    return [
        lax.dynamic_slice_in_dim(x, start, size, axis, allow_negative_indices=False)
        for start, size in zip(starts, sizes, strict=True)
    ]
