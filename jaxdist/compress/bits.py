"""Packs small integers into bytes."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.worker.flat import from_rows, to_rows


def pack(values: jax.Array, *, bits: int) -> jax.Array:
    """Packs integers from 0 to 2**bits - 1 into bytes, starting with the lowest bits.

    Args:
      values: uint8 [n].
      bits: 1, 2 or 4.

    Returns:
      uint8 [ceil(n * bits / 8)].

    Example:
      >>> pack(jnp.array([1, 0, 0, 0, 0, 0, 0, 0, 1], jnp.uint8), bits=1)
      Array([1, 1], dtype=uint8)
    """
    return jnp.bitwise_or.reduce(to_rows(values, 8 // bits) << _shifts(bits), axis=1)


def unpack(packed: jax.Array, *, bits: int, size: int) -> jax.Array:
    """The inverse of `pack`: uint8 [size].

    Example:
      >>> unpack(pack(jnp.array([3, 0, 2], jnp.uint8), bits=2), bits=2, size=3)
      Array([3, 0, 2], dtype=uint8)
    """
    return from_rows((packed[:, None] >> _shifts(bits)) & np.uint8(2**bits - 1), size)


def _shifts(bits: int) -> jax.Array:
    # XLA on CPU computes an iota much faster than it looks the shifts up in a constant.
    return lax.iota(jnp.uint8, 8 // bits)[None] * np.uint8(bits)


def pack_wide(values: jax.Array, *, bits: int) -> jax.Array:
    """`pack` for any number of bits up to 32, without a gap between two integers.

    Example:
      >>> packed = pack_wide(jnp.array([4095, 1]), bits=12)
      >>> packed.tolist(), unpack_wide(packed, bits=12, size=2).tolist()
      ([255, 31, 0], [4095, 1])
    """
    digits = (values.astype(jnp.uint32)[:, None] >> lax.iota(jnp.uint32, bits)[None]) & 1
    return pack(from_rows(digits.astype(jnp.uint8), digits.size), bits=1)


def unpack_wide(packed: jax.Array, *, bits: int, size: int) -> jax.Array:
    """The inverse of `pack_wide`: int32 [size]."""
    digits = to_rows(unpack(packed, bits=1, size=size * bits), bits).astype(jnp.int32)
    return (digits << lax.iota(jnp.int32, bits)[None]).sum(1, dtype=jnp.int32)
