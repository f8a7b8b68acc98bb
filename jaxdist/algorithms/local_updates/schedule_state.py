"""The numbers of an optax rule that follow the steps: a worker that comes back takes those of the others."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates.client_optimizer_state import INJECTED, WAITING
from jaxdist.algorithms.optax_tools.optimizer_states import by_state
from jaxdist.type_aliases import Params, PyTree


def schedule_numbers(
    inner: optax.GradientTransformation, params: Params, state: PyTree
) -> list[jax.Array]:
    """The counts of schedules and the hyperparameters in the state of a rule, in order.

    The count of a state with moments belongs to these, and is none of them.

    >>> rule = optax.chain(optax.scale_by_adam(), optax.scale_by_schedule(lambda count: 0.1))
    >>> _, state = rule.update(jnp.ones(3), rule.init(jnp.zeros(3)))
    >>> [x.item() for x in schedule_numbers(rule, jnp.zeros(3), state)]
    [1]
    """
    follows = _follows(inner, params, state)
    return [x for x, so in zip(jax.tree.leaves(state), follows, strict=True) if so]


def with_schedule_numbers(
    inner: optax.GradientTransformation, params: Params, state: PyTree, numbers: list[jax.Array]
) -> PyTree:
    """The state of a rule with the `schedule_state` of another worker."""
    leaves, structure = jax.tree.flatten(state)
    new = iter(numbers)
    follows = _follows(inner, params, state)
    return structure.unflatten(
        [next(new) if so else x for x, so in zip(leaves, follows, strict=True)]
    )


def with_schedules_of(
    source: State, inner: optax.GradientTransformation, params: Params, state: PyTree
) -> PyTree:
    """The state of an optimizer, with the `schedule_state` that it has in the state of an algorithm.

    An algorithm keeps that state in a field `inner`. Numbers that are not found there stay as they are.
    """
    field, known = jax.tree_util.GetAttrKey("inner"), {}
    for path, x in jax.tree.leaves_with_path(source):
        if field in path and x.ndim == 0:
            known[path[path.index(field) + 1 :]] = x
    leaves, structure = jax.tree.flatten_with_path(state)
    follows = _follows(inner, params, state)
    return structure.unflatten(
        known[path].astype(x.dtype) if so and path in known else x
        for (path, x), so in zip(leaves, follows, strict=True)
    )


def _follows(inner: optax.GradientTransformation, params: Params, state: PyTree) -> list[bool]:
    """For each leaf of the state of a rule, whether it is one of its `schedule_state`."""

    def choose(part: Any, has_moments: bool) -> bool:
        return isinstance(part, INJECTED) or not (has_moments or isinstance(part, WAITING))

    chosen = jax.tree.leaves(by_state(inner, params, choose))
    return [
        so and x.ndim == 0 and not jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
        for so, x in zip(chosen, jax.tree.leaves(state), strict=True)
    ]
