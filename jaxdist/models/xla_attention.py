"""Attention by XLA's own operations, which every device has."""

import jax
import jax.numpy as jnp

from jaxdist.utils.gpu_generations import default_device_lacks_bfloat16


def attend_by_xla(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    mask: jax.Array | None = None,
    is_causal: bool = False,
) -> jax.Array:
    """`jax.nn.dot_product_attention`, but in float32 where XLA would reject it in bfloat16.

    The rewrites of a step do not reach a model that generates text, or that the user calls.
    """
    dtype = query.dtype
    if dtype == jnp.bfloat16 and default_device_lacks_bfloat16():
        query, key, value = (x.astype(jnp.float32) for x in (query, key, value))
    attended = jax.nn.dot_product_attention(query, key, value, mask=mask, is_causal=is_causal)
    return attended.astype(dtype)
