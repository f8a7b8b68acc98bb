"""Reads and replaces the numbers that `optax.inject_hyperparams` keeps in the state instead of the step."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import KeyPath

from jaxdist.algorithms.base import State
from jaxdist.type_aliases import Params


def find_hyperparameters(state: State) -> dict[str, Any]:
    """The injected hyperparameters that follow no schedule, by their paths in a state."""
    leaves = {}
    nodes = jax.tree_util.tree_leaves_with_path(state, is_leaf=lambda x: hasattr(x, "hyperparams"))
    for path, node in nodes:
        scheduled = getattr(node, "hyperparams_states", ())
        for name, value in getattr(node, "hyperparams", {}).items():
            if name not in scheduled:
                leaves[f"{_format_path(path)}/hyperparams/{name}"] = value
    return leaves


def find_rates(state: State) -> dict[str, Any]:
    """The injected learning rates by their paths: those of the workers, or else those that they share."""
    leaves = find_hyperparameters(state)
    rates = {path: x for path, x in leaves.items() if path.endswith("/learning_rate")}
    inner_rates = {path: x for path, x in rates.items() if "inner" in path.split("/")}
    return inner_rates or rates


def scale_rates(state: State, factor: float) -> dict[str, float]:
    """The values of `find_rates` times a factor, for `replace_hyperparameters`."""
    leaves = find_rates(state)
    return {path: factor * np.asarray(x.addressable_data(0)).item(0) for path, x in leaves.items()}


def compute_initial_values(
    init: Callable[[Params], State], params: Params, state: State
) -> dict[str, float]:
    """The scalar hyperparameters of an initial state; `params` and `state` are only shapes."""
    if not find_hyperparameters(state):
        return {}

    # The results do not depend on the parameters, so these are never allocated.
    @jax.jit
    def compute() -> dict[str, jax.Array]:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), params)
        return find_hyperparameters(init(zeros))

    values = {path: np.unique(x) for path, x in compute().items()}
    # The text of a float32 is its shortest form, such as 0.1.
    return {path: float(str(x[0] + 0)) for path, x in values.items() if x.size == 1}


def replace_hyperparameters(state: State, values: Mapping[str, float]) -> State:
    """The state with other hyperparameters, for every worker."""

    def replace(path: KeyPath, leaf: jax.Array) -> jax.Array:
        if _format_path(path) not in values:
            return leaf
        array = np.full(leaf.shape, values[_format_path(path)], leaf.dtype)
        return jax.make_array_from_callback(leaf.shape, leaf.sharding, array.__getitem__)

    return jax.tree.map_with_path(replace, state) if values else state


def _format_path(path: KeyPath) -> str:
    # The key of a loss scale's wrapper has no text.
    return jax.tree_util.keystr(tuple(filter(str, path)), simple=True, separator="/")
