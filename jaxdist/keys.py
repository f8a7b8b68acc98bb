"""Random keys whose draws do not depend on how workers are placed on devices."""

from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import arguments

# The only JAX generator whose draws are the same under vmap, shard_map and the partitioner. "rbg" and
# "unsafe_rbg" draw different numbers under vmap than on separate devices.
IMPL = "threefry2x32"


def check_seed(seed: Any) -> int:
    """Rejects a seed that JAX would wrap to that of another key: 2**32 would give the key of 0.

    Returns it as an int.

    >>> check_seed(2**32)
    Traceback (most recent call last):
    jaxdist.Refused: seed=4294967296: expected an integer from 0 to 2**32 - 1; write seed=0
    """
    return arguments.check_seed(seed, bits=32)


def key(seed: int) -> jax.Array:
    """A key of `IMPL`, whatever `jax_default_prng_impl` is, so that runs are the same on any layout.

    >>> with jax.default_prng_impl("rbg"):
    ...     jax.random.key_impl(key(0)) == IMPL
    True
    """
    return jax.random.key(seed, impl=IMPL)


def is_key(x: Any) -> bool:
    """Whether an array holds random keys."""
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def follows_layout(x: jax.Array) -> bool:
    """Whether the draws of a key depend on how workers are placed on devices."""
    return jax.random.key_impl(x) != IMPL


def folded(keys: jax.Array, number: jax.Array) -> jax.Array:
    """`jax.random.fold_in` for each of an array of keys."""
    return jax.vmap(lambda key: jax.random.fold_in(key, number))(keys.ravel()).reshape(keys.shape)
