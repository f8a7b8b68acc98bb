"""The step-dependent scalars of an optimizer state, which a returning worker copies from the others."""

from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.tree_util import KeyPath

from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates.client_optimizer_state import ACCUMULATING, INJECTED
from jaxdist.algorithms.optax_tools.optimizer_states import map_substates
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import is_key

COUNTS = "count", "step", "steps", "step_count", "t"


def schedule_numbers(
    inner: optax.GradientTransformation, params: Params, state: PyTree
) -> list[jax.Array]:
    """The counts of schedules and the hyperparameters in the state of an optimizer, in order.

    The count of a state with moments belongs to these moments, and is not included. Other scalars may
    depend on the data, as the best loss of `reduce_on_plateau` does. Zeros hold their places, so that they
    never leave a site.

    >>> optimizer = optax.chain(optax.scale_by_adam(), optax.scale_by_schedule(lambda count: 0.1))
    >>> _, state = optimizer.update(jnp.ones(3), optimizer.init(jnp.zeros(3)))
    >>> [x.item() for x in schedule_numbers(optimizer, jnp.zeros(3), state)]
    [1]
    """
    scalars = compress(jax.tree.leaves_with_path(state), _schedule_mask(inner, params, state))
    return [x if _is_public(path, x) else jnp.zeros_like(x) for path, x in scalars]


def with_schedule_numbers(
    inner: optax.GradientTransformation, params: Params, state: PyTree, numbers: list[jax.Array]
) -> PyTree:
    """Replaces the `schedule_numbers` in an optimizer state by those of another worker."""
    leaves, structure = jax.tree.flatten_with_path(state)
    indices = compress(range(len(leaves)), _schedule_mask(inner, params, state))
    replacements = {i: x for i, x in zip(indices, numbers, strict=True) if _is_public(*leaves[i])}
    return structure.unflatten(replacements.get(i, x) for i, (_, x) in enumerate(leaves))


def _is_public(path: KeyPath, x: jax.Array) -> bool:
    """Whether a scalar is known to be a count of steps or an injected hyperparameter."""
    names = [jax.tree_util.keystr((key,), simple=True) for key in path] or ["0"]
    is_count = names[-1] in COUNTS or names[-1].isdecimal()
    return "hyperparams" in names or (is_count and jnp.issubdtype(x.dtype, jnp.integer))


def copy_schedules(
    source: State, inner: optax.GradientTransformation, params: Params, state: PyTree
) -> PyTree:
    """Copies the `schedule_numbers` from the state of an algorithm into an optimizer state.

    They are looked up under the algorithm's field `inner`. Numbers that are not found there stay as they are.
    """
    inner_key = jax.tree_util.GetAttrKey("inner")
    source_scalars = {}
    for path, x in jax.tree.leaves_with_path(source):
        if inner_key in path and x.ndim == 0:
            path_in_optimizer = path[path.index(inner_key) + 1 :]
            source_scalars[path_in_optimizer] = x

    leaves, structure = jax.tree.flatten_with_path(state)
    new_leaves = []
    for (path, x), is_schedule in zip(leaves, _schedule_mask(inner, params, state), strict=True):
        if is_schedule and path in source_scalars:
            x = source_scalars[path].astype(x.dtype)
        new_leaves.append(x)
    return structure.unflatten(new_leaves)


def _schedule_mask(
    inner: optax.GradientTransformation, params: Params, state: PyTree
) -> list[bool]:
    """For each leaf of an optimizer state, whether it is one of the `schedule_numbers`."""

    def may_hold_schedule(substate: Any, has_moments: bool) -> bool:
        return isinstance(substate, INJECTED) or not (
            has_moments or isinstance(substate, ACCUMULATING)
        )

    candidates = jax.tree.leaves(map_substates(inner, params, may_hold_schedule))
    return [
        is_candidate and x.ndim == 0 and not is_key(x)
        for is_candidate, x in zip(candidates, jax.tree.leaves(state), strict=True)
    ]
