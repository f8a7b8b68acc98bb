"""Lets an algorithm compute with arrays that are stored in the pinned memory of the host.

JAX rejects operations whose operands are in different kinds of memory. Frozen arrays stay where they are, so
that the loss can fetch them layer by layer.
"""

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays, with_frozen


def fetch(state: State) -> State:
    """A traced state whose changing arrays are in the memory of the devices."""
    if not any(map(_is_on_host, jax.tree.leaves(state))):
        return state
    changing = jax.tree.map(_fetch_array, with_frozen(state, {}))
    return with_frozen(changing, get_frozen_arrays(state))


def store(state: State, *, like: State) -> State:
    """Moves the arrays of a traced state to the host, if they were there in an earlier state."""
    if not any(map(_is_on_host, jax.tree.leaves(like))):
        return state
    return jax.tree.map(_store_array, state, like)


def _is_on_host(x: jax.Array) -> bool:
    return getattr(jax.typeof(x), "memory_space", None) is jax.memory.Space.Host


def _fetch_array(x: jax.Array) -> jax.Array:
    return jax.device_put(x, jax.memory.Space.Device) if _is_on_host(x) else x


def _store_array(x: jax.Array, like: jax.Array) -> jax.Array:
    if _is_on_host(like) and not _is_on_host(x):
        return jax.device_put(x, jax.memory.Space.Host)
    return x
