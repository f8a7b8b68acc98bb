"""A checksum of a model, by which a run notices that its readout has not changed."""

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import get_trained_part
from jaxdist.type_aliases import Params

ODD_FACTOR = 0x9E3779B1


def checksum_model(model: Params) -> jax.Array:
    """One number for the trained arrays. No array leaves its device.

    Batch statistics are left out, because they also move while an optimizer only accumulates gradients.

    >>> int(checksum_model(jnp.float32([1.25, 1.5]))) == int(checksum_model(jnp.float32([1.0, 1.75])))
    False
    """
    total = jnp.uint32(0)
    for array in jax.tree.leaves(get_trained_part(model)):
        if jnp.issubdtype(array.dtype, jnp.floating):
            bits = jax.lax.bitcast_convert_type(array.astype(jnp.float32), jnp.uint32)
            # In a plain sum, the equal and opposite steps of signSGD would cancel.
            total = _mix(total) + _mix(_mix(bits)).sum(dtype=jnp.uint32)
    return total


def _mix(bits: jax.Array) -> jax.Array:
    return (bits ^ (bits >> 16)) * jnp.uint32(ODD_FACTOR)
