"""Makes sums of half-precision numbers accumulate in float32.

XLA on CPU adds bfloat16 numbers over two or more axes, and in the windows of a pooling layer, without a wide
accumulator: the sum of 4,096 ones is 1,024. A scatter does so on every backend. JAX writes such sums itself:
the gradient of a bias sums over all examples.
"""

from functools import partial
from typing import Any

import jax
from jax import lax

from jaxdist import worker
from jaxdist.execution.rewrites.rewriter import Replacement
from jaxdist.jaxprs import Primitive, primitives


def widen_sum(
    primitive: Primitive, params: dict[str, Any], *operands: jax.ShapeDtypeStruct
) -> Replacement | None:
    """The rule for a sum, which casts its operands up and its result down."""
    narrow = operands[0].dtype
    wide = worker.accumulation_dtype(narrow)
    if wide == narrow:
        return None

    if primitive is primitives.scatter_add_p:
        # The parameters of a scatter hold a jaxpr for the narrow dtype, so they cannot be reused.
        names = ("dimension_numbers", "indices_are_sorted", "unique_indices", "mode")
        add = partial(lax.scatter_add, **{name: params[name] for name in names})
    else:
        add = partial(primitive.bind, **params)

    def in_float32(*values: jax.Array) -> jax.Array:
        wide_values = [x.astype(wide) if x.dtype == narrow else x for x in values]
        return add(*wide_values).astype(narrow)

    return in_float32
