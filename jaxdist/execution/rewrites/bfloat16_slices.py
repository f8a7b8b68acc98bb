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

from jaxdist.jaxprs import Primitive, jaxpr_as_fun, primitives
from jaxdist.jaxprs.editing import run_scan
from jaxdist.jaxprs.table import count_scan_operands

SMALLEST = 1 << 20  # elements


def rules() -> dict[Primitive, Callable[..., Any]]:
    """The rules for `xla_rewrites`; none for a version of JAX that does not need them."""
    if jax.__version_info__ >= (0, 11):
        return {}
    return {primitives.scan_p: _scan, primitives.dynamic_slice_p: _dynamic_slice}


def _is_large(x: Any) -> bool:
    return x.dtype == jnp.bfloat16 and x.size >= SMALLEST


def _of_bits(take: Callable[..., jax.Array], x: jax.Array, *indices: jax.Array) -> jax.Array:
    # The barrier keeps the cast inside the loop, where it is fused with the slice.
    x, indices = lax.optimization_barrier((x, indices))
    return lax.bitcast_convert_type(
        take(lax.bitcast_convert_type(x, jnp.uint16), *indices), x.dtype
    )


def _dynamic_slice(options: dict[str, Any], x: Any, *_: Any) -> Callable[..., Any] | None:
    return (
        partial(_of_bits, partial(primitives.dynamic_slice_p.bind, **options))
        if _is_large(x)
        else None
    )


def _scan(options: dict[str, Any], *shapes: Any) -> Callable[..., Any] | None:
    large = {
        i for i, x in enumerate(shapes) if i >= sum(count_scan_operands(options)) and _is_large(x)
    }
    row = partial(_of_bits, partial(lax.dynamic_index_in_dim, keepdims=False))

    def by_indices(*operands: jax.Array) -> list[Any]:
        def body(*given: jax.Array) -> list[Any]:
            rows = (row(operands[i], x) if i in large else x for i, x in enumerate(given))
            return jaxpr_as_fun(options["jaxpr"])(*rows)

        indices = jnp.arange(options["length"])
        return run_scan(
            options, body, [indices if i in large else x for i, x in enumerate(operands)]
        )

    return by_indices if large else None
