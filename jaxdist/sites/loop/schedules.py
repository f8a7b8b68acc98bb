"""Moves the schedules in the optimizer state of a user's loop, when its site continues at another step."""

from typing import Any

import jax
import optax

from jaxdist.adapter.leaves import is_box, is_instance
from jaxdist.algorithms.local_updates.client_optimizer_state import INJECTED
from jaxdist.processes.global_arrays import whole_array


def shift_schedules(opt_state: Any, step: int, later: int) -> tuple[Any, str]:
    """Moves the counts of optax's schedules to another step; an `nnx.Optimizer` is updated in place.

    A count that belongs to moments, as that of Adam does, stays as it is.

    Returns:
      The state, and why a schedule may be wrong; empty if there is no such reason.

    >>> (adam, schedule), _ = shift_schedules(optax.adam(lambda count: 0.1).init(1.0), 0, 5)
    >>> int(adam.count), int(schedule.count)
    (0, 5)
    """
    if opt_state is None:
        return None, "got no opt_state"
    steps = later - step
    counts: list[int] = []
    doubts: list[str] = []

    def shift_count(count: Any) -> Any:
        if not is_box(count):
            return count + steps if steps > 0 else count - -steps  # It may be unsigned.
        count.set_value(shift_count(count.get_value()))
        return count

    def shift_node(node: Any) -> Any:
        if is_instance(node, "flax.nnx", "Optimizer"):
            shift_count(node.step)
            shift_node(node.opt_state)
            return node
        if isinstance(node, optax.MultiStepsState):
            if any(map(_is_schedule, jax.tree.leaves(node, _is_schedule))):
                doubts.append("does not know the steps of MultiSteps")
            return node
        if _is_schedule(node):
            counts.extend(int(whole_array(x).max()) for x in jax.tree.leaves(node.count))
            node = node._replace(count=shift_count(node.count))
        if is_box(node) or jax.tree_util.all_leaves([node]):
            return node
        return jax.tree.map(shift_node, node, is_leaf=lambda x: x is not node)

    moved = shift_node(opt_state)
    doubts += [
        f"has added {steps} to a count that was {x} at step {step}" for x in counts if x != step
    ]
    if jax.tree.leaves(opt_state) and not counts:
        doubts.append("sees no separate count of a schedule")
    return moved, next(iter(doubts), "")


def _is_schedule(node: Any) -> bool:
    return isinstance(node, INJECTED) or getattr(node, "_fields", ()) == ("count",)
