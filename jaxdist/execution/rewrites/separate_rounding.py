"""Rounds products and quotients before they are used, where results must not depend on the layout.

XLA turns `a * b + c` into one operation that rounds once, and `a / b` into `a * (1 / b)`, if it fuses both.
What it fuses depends on the shapes, and so on how many workers share a device.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.execution.rewrites.rewriter import Replacement
from jaxdist.jaxprs import Primitive, primitives


def round_product(
    primitive: Primitive, params: dict[str, Any], *operands: jax.ShapeDtypeStruct
) -> Replacement | None:
    """The rule for a product or an integer power."""
    if not jnp.issubdtype(operands[0].dtype, jnp.floating):
        return None
    return lambda *factors: _force_rounding(primitive.bind(*factors, **params))


def round_quotient(params: dict[str, Any], *operands: jax.ShapeDtypeStruct) -> Replacement | None:
    """The rule for a division."""
    if not jnp.issubdtype(operands[0].dtype, jnp.floating):
        return None

    def quotient(x: jax.Array, divisor: jax.Array) -> jax.Array:
        divisors = jnp.broadcast_to(divisor, jnp.broadcast_shapes(x.shape, divisor.shape))
        # Behind any other operation XLA would see that a divisor is the same for many numbers.
        divisors = lax.optimization_barrier(divisors)
        return _force_rounding(primitives.div_p.bind(x, divisors, **params))

    return quotient


def _force_rounding(x: jax.Array) -> jax.Array:
    """The identity, written so that XLA cannot fuse the operation before it with the one after it."""
    return jnp.where(x == x, x, jnp.full_like(x, jnp.nan))
