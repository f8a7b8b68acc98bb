"""The precision in which sums are accumulated: at least float32."""

import functools
from typing import Any

import jax
import jax.numpy as jnp

X64 = "jax_enable_x64"  # an option of JAX, on which the dtypes of results depend


def accumulation_dtype(dtype: Any) -> Any:
    """The dtype in which values of `dtype` are summed: at least float32; integers keep theirs."""
    return _accumulation_dtype(dtype, getattr(jax.config, X64))


@functools.cache
def _accumulation_dtype(dtype: Any, _x64: bool) -> Any:
    if jnp.issubdtype(dtype, jnp.integer):
        return dtype
    with jax.numpy_dtype_promotion("standard"):  # the answer is about dtypes, not a silent cast
        return jnp.promote_types(dtype, jnp.float32)


def upcast(tree: Any) -> Any:
    """The arrays of a pytree in their `accumulation_dtype`.

    >>> upcast([jnp.ones(2, jnp.bfloat16), 1])
    [Array([1., 1.], dtype=float32), Array(1, dtype=int32)]
    """
    arrays = jax.tree.map(jnp.asarray, tree)
    return jax.tree.map(lambda x: x.astype(accumulation_dtype(x.dtype)), arrays)
