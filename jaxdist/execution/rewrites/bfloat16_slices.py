"""Keeps XLA on CPU from widening a whole bfloat16 array in order to take a slice of it.

XLA of JAX 0.10 slices in float32, and moves the conversion out of a loop. A scan over layers then holds a
float32 copy of all their weights. These rules slice the bits instead.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import Primitive, jaxpr_as_fun, primitives
from jaxdist.jaxprs.editing import run_scan
from jaxdist.jaxprs.table import count_scan_operands

# An array with fewer elements is sliced as it is.
SMALLEST = 1 << 20


def choose_rules() -> dict[Primitive, Rule]:
    """The rules for `xla_rewrites`; none for a version of JAX that does not need them."""
    if jax.__version_info__ >= (0, 11):
        return {}
    return {primitives.scan_p: _rewrite_scan, primitives.dynamic_slice_p: _rewrite_slice}


def _is_large(x: jax.ShapeDtypeStruct) -> bool:
    return x.dtype == jnp.bfloat16 and x.size >= SMALLEST


def _slice_bits(take: Callable[..., jax.Array], x: jax.Array, *indices: jax.Array) -> jax.Array:
    # The barrier keeps the cast inside the loop, where it is fused with the slice.
    x, indices = lax.optimization_barrier((x, indices))
    bits = lax.bitcast_convert_type(x, jnp.uint16)
    return lax.bitcast_convert_type(take(bits, *indices), x.dtype)


def _rewrite_slice(
    params: dict[str, Any], x: jax.ShapeDtypeStruct, *_: jax.ShapeDtypeStruct
) -> Replacement | None:
    if not _is_large(x):
        return None
    return partial(_slice_bits, partial(primitives.dynamic_slice_p.bind, **params))


def _rewrite_scan(params: dict[str, Any], *shapes: jax.ShapeDtypeStruct) -> Replacement | None:
    """Scans over indices in place of each large array, whose row the body then takes itself."""
    first_stacked = sum(count_scan_operands(params))
    large = {i for i, x in enumerate(shapes) if i >= first_stacked and _is_large(x)}
    if not large:
        return None
    take_row = partial(_slice_bits, partial(lax.dynamic_index_in_dim, keepdims=False))

    def scan_by_indices(*operands: jax.Array) -> list[jax.Array]:
        def body(*inputs: jax.Array) -> list[jax.Array]:
            rows = [take_row(operands[i], x) if i in large else x for i, x in enumerate(inputs)]
            return jaxpr_as_fun(params["jaxpr"])(*rows)

        indices = jnp.arange(params["length"])
        new_operands = [indices if i in large else x for i, x in enumerate(operands)]
        return run_scan(params, body, new_operands)

    return scan_by_indices
