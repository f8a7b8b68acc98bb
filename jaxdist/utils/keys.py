"""Random keys whose draws do not depend on how workers are placed on devices."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.utils import arguments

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


def wrapped_like(like: Any, data: jax.Array) -> jax.Array:
    """Converts stored data back to keys if `like`, an array or its shape, holds keys."""
    if not is_key(like):
        return data
    impl: list[Any] = []
    jax.eval_shape(lambda key: impl.append(jax.random.key_impl(key)), like)
    return jax.random.wrap_key_data(data, impl=impl[0])


def dtype_named(name: str) -> Any:
    """The dtype with this name, which may be that of random keys.

    >>> dtype_named("key<fry>"), dtype_named("int8")
    (key<fry>, dtype('int8'))
    """
    if not name.startswith("key<"):
        return jnp.dtype(name)
    known = jax.eval_shape(lambda: [jax.random.key(0, impl=x) for x in (IMPL, "rbg", "unsafe_rbg")])
    return {str(x.dtype): x.dtype for x in known}[name]


def may_be_raw_key(x: Any) -> bool:
    """Whether an array has the type of a `jax.random.PRNGKey`, or of several: 2 words, or 4 with rbg."""
    return x.dtype == "uint32" and x.shape[-1:] in ((2,), (4,))


def as_numpy(x: Any) -> np.ndarray:
    """Converts a constant to NumPy; a random key gives its key data."""
    key = isinstance(x, jax.Array) and is_key(x)
    with jax.ensure_compile_time_eval():  # The caller may itself be traced.
        return np.asarray(jax.random.key_data(x) if key else x)
