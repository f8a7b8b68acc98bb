"""Reads and sets the counts at which an optax optimizer evaluates its schedules."""

from collections.abc import Callable
from typing import Any

import jax
import optax

from jaxdist.type_aliases import PyTree

# Optax does not export all of these classes.
SCHEDULE_STATES = "ScaleByScheduleState", "WrappedScheduleState", "WeightDecaySchedule"
# These optimizers evaluate a schedule themselves, at the count of their moments.
SELF_SCHEDULED_STATES = "ProdigyState", "DAdaptAdamWState", "MomoState", "MomoAdamState"


def find_counts(state: PyTree) -> list[jax.Array]:
    """The counts of the schedules in a state. Other counts, such as that of Adam's moments, are left out.

    >>> optimizer = optax.adam(optax.constant_schedule(0.1))
    >>> len(find_counts(optimizer.init(jax.numpy.zeros(3))))
    1
    """
    nodes = jax.tree.leaves(state, is_leaf=_is_schedule_state)
    return jax.tree.leaves([node for node in nodes if _is_schedule_state(node)])


def find_rate_counts(state: PyTree) -> list[jax.Array]:
    """`find_counts`, followed by the counts of optimizers that evaluate their schedules themselves."""

    def is_self_scheduled(node: Any) -> bool:
        return type(node).__name__ in SELF_SCHEDULED_STATES

    nodes = filter(is_self_scheduled, jax.tree.leaves(state, is_leaf=is_self_scheduled))
    return jax.tree.leaves([find_counts(state), [node.count for node in nodes]])


def map_counts(function: Callable[..., jax.Array], state: PyTree, *others: PyTree) -> PyTree:
    """`jax.tree.map` that changes only the counts of the schedules in a state."""

    def change(node: Any, *other_nodes: Any) -> Any:
        return jax.tree.map(function, node, *other_nodes) if _is_schedule_state(node) else node

    return jax.tree.map(change, state, *others, is_leaf=_is_schedule_state)


def _is_schedule_state(node: Any) -> bool:
    kind = type(node)
    return kind.__name__ in SCHEDULE_STATES and kind.__module__.startswith(optax.__name__)
