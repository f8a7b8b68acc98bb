"""A checksum of a model, by which a run notices that its readout has not changed."""

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import get_trained_part
from jaxdist.type_aliases import Params
from jaxdist.utils.per_array import summarize_each

ODD_FACTOR = 0x9E3779B1


def checksum_model(model: Params) -> jax.Array:
    """One number for the trained arrays. No array leaves its device.

    Batch statistics are left out, because they also move while an optimizer only accumulates gradients.

    >>> int(checksum_model(jnp.float32([1.25, 1.5]))) == int(checksum_model(jnp.float32([1.0, 1.75])))
    False
    """
    arrays = [
        x for x in jax.tree.leaves(get_trained_part(model)) if jnp.issubdtype(x.dtype, jnp.floating)
    ]
    sums = summarize_each(_sum_bits, arrays)
    return jax.lax.fori_loop(0, len(sums), lambda i, total: _mix(total) + sums[i], jnp.uint32(0))


def _sum_bits(array: jax.Array) -> jax.Array:
    bits = jax.lax.bitcast_convert_type(array.astype(jnp.float32), jnp.uint32)
    # In a plain sum, the equal and opposite steps of signSGD would cancel.
    return _mix(_mix(bits)).sum(dtype=jnp.uint32)


def _mix(bits: jax.Array) -> jax.Array:
    return (bits ^ (bits >> 16)) * jnp.uint32(ODD_FACTOR)
