"""Moves the schedules in the optimizer state of a user's loop, when its site continues at another step."""

from typing import Any

import jax
import optax

from jaxdist.adapter.leaves import is_box, is_instance
from jaxdist.algorithms.local_updates.client_optimizer_state import INJECTED


def shift_schedules(opt_state: Any, steps: int) -> tuple[Any, bool]:
    """Adds steps to the counts of optax's schedules; an `nnx.Optimizer` is updated in place.

    A count that belongs to moments, as that of Adam does, stays as it is.

    Returns:
      The state, and whether all schedules have moved. Those inside `optax.MultiSteps` do not count steps.

    >>> (adam, schedule), _ = shift_schedules(optax.adam(lambda count: 0.1).init(1.0), 5)
    >>> int(adam.count), int(schedule.count)
    (0, 5)
    """
    is_complete = True

    def added(count: Any) -> Any:
        if not is_box(count):
            return count + steps if steps > 0 else count - -steps  # It may be unsigned.
        count.set_value(added(count.get_value()))
        return count

    def shifted(node: Any) -> Any:
        nonlocal is_complete
        if is_instance(node, "flax.nnx", "Optimizer"):
            added(node.step)
            shifted(node.opt_state)
            return node
        if isinstance(node, optax.MultiStepsState):
            is_complete &= not any(map(_is_schedule, jax.tree.leaves(node, _is_schedule)))
            return node
        if _is_schedule(node):
            node = node._replace(count=added(node.count))
        if is_box(node) or jax.tree_util.all_leaves([node]):
            return node
        return jax.tree.map(shifted, node, is_leaf=lambda x: x is not node)

    return shifted(opt_state), is_complete


def _is_schedule(node: Any) -> bool:
    return isinstance(node, INJECTED) or getattr(node, "_fields", ()) == ("count",)
