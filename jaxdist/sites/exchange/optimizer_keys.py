"""The random keys of a site's local optimizer, such as that of `optax.add_noise`, which are its secret."""

import secrets
from typing import Any

import jax
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.optimizer_states import may_be_raw_key, raw_keys
from jaxdist.execution.loss.worker_traces import without_axes
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.utils import keys

INNER = jax.tree_util.GetAttrKey("inner")


def are_keys(trainer: Trainer, state: State) -> list[bool]:
    """For each leaf of `state.local`, whether it is such a key."""
    leaves, inner, raw = jax.tree.leaves_with_path(state.local), trainer.algorithm.inner, set()
    if inner is not None and any(may_be_raw_key(x) for _, x in leaves):
        params = without_axes(jax.eval_shape(trainer.programs.gradient_at, state), 1)
        raw = {
            path for path, is_raw in jax.tree.leaves_with_path(raw_keys(inner, params)) if is_raw
        }
    return [
        INNER in path and (keys.is_key(x) or path[path.index(INNER) + 1 :] in raw)
        for path, x in leaves
    ]


def reseeded(trainer: Trainer, state: State) -> State:
    """Mixes new random bits into these keys; all processes call this function.

    A site that resumes from a checkpoint may have sent the noise that follows it. Two different updates with
    the same noise would give away their exact difference.
    """
    if not any(chosen := are_keys(trainer, state)):
        return state
    bits = np.array(
        coordinator.broadcast_json("reseed", [secrets.randbits(32) for _ in range(2)]), np.uint32
    )
    leaves, structure = jax.tree.flatten(state.local)
    new = [
        jax.jit(_mixed, out_shardings=x.sharding)(x, bits) if is_key else x
        for x, is_key in zip(leaves, chosen, strict=True)
    ]
    return state._replace(local=structure.unflatten(new))


def _mixed(x: jax.Array, bits: Any) -> jax.Array:
    if not keys.is_key(x):
        return jax.random.key_data(_mixed(jax.random.wrap_key_data(x), bits))
    return keys.folded(keys.folded(x, bits[0]), bits[1])
