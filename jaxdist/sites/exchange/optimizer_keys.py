"""The random keys of a site's local optimizer, such as that of `optax.add_noise`, which are its secret."""

import secrets

import jax
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.optimizer_states import find_raw_keys, may_be_raw_key
from jaxdist.execution.loss.worker_traces import without_axes
from jaxdist.processes import coordinator
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.utils import keys

INNER = jax.tree_util.GetAttrKey("inner")


def mark_keys(workers: SiteWorkers, state: State) -> list[bool]:
    """For each leaf of `state.local`, whether it is such a key."""
    leaves = jax.tree.leaves_with_path(state.local)
    optimizer = workers.algorithm.inner
    raw_key_paths = set()
    if optimizer is not None and any(may_be_raw_key(x) for _, x in leaves):
        params = without_axes(jax.eval_shape(workers.read_params, state), 1)
        flags = jax.tree.leaves_with_path(find_raw_keys(optimizer, params))
        raw_key_paths = {path for path, is_raw in flags if is_raw}

    def is_optimizer_key(path: jax.tree_util.KeyPath, x: jax.Array) -> bool:
        if INNER not in path:
            return False
        path_in_optimizer = path[path.index(INNER) + 1 :]
        return keys.is_key(x) or path_in_optimizer in raw_key_paths

    return [is_optimizer_key(path, x) for path, x in leaves]


def reseed(workers: SiteWorkers, state: State) -> State:
    """Mixes new random bits into these keys; all processes call this function.

    A site that resumes from a checkpoint may have sent the noise that follows it. Two different updates with
    the same noise would give away their exact difference.
    """
    are_keys = mark_keys(workers, state)
    if not any(are_keys):
        return state

    words = coordinator.broadcast_json("reseed", [secrets.randbits(32) for _ in range(2)])
    bits = np.array(words, np.uint32)
    leaves, structure = jax.tree.flatten(state.local)
    for i, is_key in enumerate(are_keys):
        if is_key:
            leaves[i] = jax.jit(_mixed, out_shardings=leaves[i].sharding)(leaves[i], bits)
    return state._replace(local=structure.unflatten(leaves))


def _mixed(x: jax.Array, bits: jax.Array) -> jax.Array:
    if not keys.is_key(x):
        return jax.random.key_data(_mixed(jax.random.wrap_key_data(x), bits))
    return keys.folded(keys.folded(x, bits[0]), bits[1])
