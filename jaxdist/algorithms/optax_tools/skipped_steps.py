"""Keeps a step that an optimizer has skipped out of the state around that optimizer.

None of these functions traces anything for an optimizer that never skips.
"""

from functools import reduce
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.optax_tools.spikes import SkipSpikesState, find_skip_counts
from jaxdist.type_aliases import PyTree


def _find_guards(state: PyTree) -> list[Any]:
    """The states of the optimizers that skip gradients which are not finite."""

    def is_guard(x: Any) -> bool:
        if isinstance(x, optax.MultiStepsState):
            # It has this state only if it was given a `should_skip_update_fn`.
            return bool(jax.tree.leaves(x.skip_state))
        return isinstance(x, optax.ApplyIfFiniteState)

    return [*filter(is_guard, jax.tree.leaves(state, is_leaf=is_guard))]


def skips_non_finite(state: PyTree) -> bool:
    """Whether an optimizer in a state skips steps with a gradient that is not finite."""
    return bool(_find_guards(state))


def may_skip(state: PyTree) -> bool:
    """Whether an optimizer in a state skips any steps."""
    return skips_non_finite(state) or bool(find_skip_counts(state))


def was_skipped(old: PyTree, new: PyTree) -> jax.Array | None:
    """Whether an optimizer has skipped the step between two states; None if there is no such optimizer."""
    flags = [
        after > before
        for before, after in zip(find_skip_counts(old), find_skip_counts(new), strict=True)
    ]
    for before, after in zip(_find_guards(old), _find_guards(new), strict=True):
        if isinstance(before, optax.ApplyIfFiniteState):
            has_grown = jax.tree.map(jnp.greater, after.total_notfinite, before.total_notfinite)
            flags += jax.tree.leaves(has_grown)
        elif isinstance(after.skip_state, dict) and "should_skip" in after.skip_state:
            flags += jax.tree.leaves(after.skip_state["should_skip"])
    return reduce(jnp.logical_or, map(jnp.any, flags)) if flags else None


def was_skipped_by_all(old: PyTree, new: PyTree) -> jax.Array | None:
    """Like `was_skipped`, but the parts of an `optax.partition` count only if all that may skip have."""
    node_types = (
        optax.PartitionState | optax.ApplyIfFiniteState | optax.MultiStepsState | SkipSpikesState
    )

    def find_nodes(state: PyTree) -> list[PyTree]:
        nodes = jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, node_types))
        return [x for x in nodes if isinstance(x, node_types)]

    flags = []
    for before, after in zip(find_nodes(old), find_nodes(new), strict=True):
        if isinstance(before, optax.PartitionState):
            results = [
                was_skipped(part, after.inner_states[name])
                for name, part in before.inner_states.items()
            ]
        else:
            results = [was_skipped(before, after)]
        part_flags = [flag for flag in results if flag is not None]
        if part_flags:
            flags.append(reduce(jnp.logical_and, part_flags))
    return reduce(jnp.logical_or, flags) if flags else None


def unless_skipped(skipped: jax.Array | None, new: PyTree, old: PyTree) -> PyTree:
    """The new values, or the old ones if the result of `was_skipped` is true."""
    return new if skipped is None else optax.tree.where(skipped, old, new)


def copy_guard_counts(source: PyTree, state: PyTree) -> PyTree:
    """An optimizer state in which each `optax.apply_if_finite` has the counts of that in `source`."""

    def is_guard(x: Any) -> bool:
        return isinstance(x, optax.ApplyIfFiniteState)

    def copy_counts(source: Any, state: Any) -> Any:
        if not is_guard(source):
            return state
        return source._replace(inner_state=copy_guard_counts(source.inner_state, state.inner_state))

    return jax.tree.map(copy_counts, source, state, is_leaf=is_guard)


def all_finite(tree: PyTree) -> jax.Array:
    """Whether all numbers of a pytree are finite."""
    is_finite = jnp.bool_(True)
    for x in jax.tree.leaves(tree):
        is_finite = jnp.logical_and(is_finite, jnp.isfinite(x).all())
    return is_finite


def expose_hidden_nan(mean: PyTree, own_term: PyTree, state: PyTree) -> PyTree:
    """Makes a compressed mean NaN if any worker's term is not finite, so that the optimizer skips it.

    A compressor may leave a NaN in its residual without sending it. This costs an all-reduce of one number,
    and only if the optimizer with this state skips such steps.
    """
    if not skips_non_finite(state):
        return mean
    is_spoiled = worker.sum((~all_finite(own_term)).astype(jnp.int32)) > 0
    return jax.tree.map(lambda x: jnp.where(is_spoiled, jnp.nan, x), mean)
