"""The step-dependent scalars of an optimizer state, which a returning worker copies from the others."""

from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates.client_optimizer_state import ACCUMULATING, INJECTED
from jaxdist.algorithms.optax_tools.optimizer_states import by_state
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
    chosen = compress(jax.tree.leaves_with_path(state), _schedule_mask(inner, params, state))
    return [x if _is_public(path, x) else jnp.zeros_like(x) for path, x in chosen]


def with_schedule_numbers(
    inner: optax.GradientTransformation, params: Params, state: PyTree, numbers: list[jax.Array]
) -> PyTree:
    """Replaces the `schedule_numbers` in an optimizer state by those of another worker."""
    leaves, structure = jax.tree.flatten_with_path(state)
    places = compress(range(len(leaves)), _schedule_mask(inner, params, state))
    new = {i: x for i, x in zip(places, numbers, strict=True) if _is_public(*leaves[i])}
    return structure.unflatten(new.get(i, x) for i, (_, x) in enumerate(leaves))


def _is_public(path: tuple[Any, ...], x: jax.Array) -> bool:
    """Whether a scalar is known to be a count of steps or an injected hyperparameter."""
    names = [jax.tree_util.keystr((key,), simple=True) for key in path] or ["0"]
    is_count = names[-1] in COUNTS or names[-1].isdecimal()
    return "hyperparams" in names or (is_count and jnp.issubdtype(x.dtype, jnp.integer))


def with_schedules_of(
    source: State, inner: optax.GradientTransformation, params: Params, state: PyTree
) -> PyTree:
    """Copies the `schedule_numbers` from the state of an algorithm into an optimizer state.

    They are looked up under the algorithm's field `inner`. Numbers that are not found there stay as they are.
    """
    field, known = jax.tree_util.GetAttrKey("inner"), {}
    for path, x in jax.tree.leaves_with_path(source):
        if field in path and x.ndim == 0:
            known[path[path.index(field) + 1 :]] = x
    leaves, structure = jax.tree.flatten_with_path(state)
    follows = _schedule_mask(inner, params, state)
    return structure.unflatten(
        known[path].astype(x.dtype) if is_chosen and path in known else x
        for (path, x), is_chosen in zip(leaves, follows, strict=True)
    )


def _schedule_mask(
    inner: optax.GradientTransformation, params: Params, state: PyTree
) -> list[bool]:
    """For each leaf of an optimizer state, whether it is one of the `schedule_numbers`."""

    def choose(part: Any, has_moments: bool) -> bool:
        return isinstance(part, INJECTED) or not (has_moments or isinstance(part, ACCUMULATING))

    chosen = jax.tree.leaves(by_state(inner, params, choose))
    return [
        is_chosen and x.ndim == 0 and not is_key(x)
        for is_chosen, x in zip(chosen, jax.tree.leaves(state), strict=True)
    ]
