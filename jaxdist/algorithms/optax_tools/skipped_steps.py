"""Keeps a step that an optimizer has skipped out of the state around that optimizer.

None of these functions traces anything for an optimizer that never skips.
"""

from functools import reduce
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.optax_tools.spikes import SkipSpikesState, skipped_in
from jaxdist.type_aliases import PyTree


def _guards(state: PyTree) -> list[Any]:
    """The states of the optimizers that skip gradients which are not finite."""

    def is_guard(x: Any) -> bool:
        # `optax.MultiSteps` has this state only if it was given a `should_skip_update_fn`.
        several = isinstance(x, optax.MultiStepsState) and bool(jax.tree.leaves(x.skip_state))
        return several or isinstance(x, optax.ApplyIfFiniteState)

    return [*filter(is_guard, jax.tree.leaves(state, is_leaf=is_guard))]


def skips_non_finite(state: PyTree) -> bool:
    """Whether an optimizer in a state skips steps with a gradient that is not finite."""
    return bool(_guards(state))


def may_skip(state: PyTree) -> bool:
    """Whether an optimizer in a state skips any steps."""
    return skips_non_finite(state) or bool(skipped_in(state))


def was_skipped(old: PyTree, new: PyTree) -> jax.Array | None:
    """Whether an optimizer has skipped the step between two states; None if there is no such optimizer."""
    flags = [b > a for a, b in zip(skipped_in(old), skipped_in(new), strict=True)]
    for a, b in zip(_guards(old), _guards(new), strict=True):
        if isinstance(a, optax.ApplyIfFiniteState):
            flags += jax.tree.leaves(
                jax.tree.map(jnp.greater, b.total_notfinite, a.total_notfinite)
            )
        elif isinstance(b.skip_state, dict) and "should_skip" in b.skip_state:
            flags += jax.tree.leaves(b.skip_state["should_skip"])
    return reduce(jnp.logical_or, map(jnp.any, flags)) if flags else None


def was_skipped_by_all(old: PyTree, new: PyTree) -> jax.Array | None:
    """Like `was_skipped`, but the parts of an `optax.partition` count only if all that may skip have."""

    def is_node(x: Any) -> bool:
        return isinstance(
            x,
            (
                optax.PartitionState,
                optax.ApplyIfFiniteState,
                optax.MultiStepsState,
                SkipSpikesState,
            ),
        )

    flags = []
    for a, b in zip(
        *(filter(is_node, jax.tree.leaves(x, is_node)) for x in (old, new)), strict=True
    ):
        pairs = [(a, b)]
        if isinstance(a, optax.PartitionState):
            pairs = [(x, b.inner_states[name]) for name, x in a.inner_states.items()]
        if parts := [x for pair in pairs if (x := was_skipped(*pair)) is not None]:
            flags.append(reduce(jnp.logical_and, parts))
    return reduce(jnp.logical_or, flags) if flags else None


def unless_skipped(skipped: jax.Array | None, new: PyTree, old: PyTree) -> PyTree:
    """The new values, or the old ones if the result of `was_skipped` is true."""
    return new if skipped is None else optax.tree.where(skipped, old, new)


def with_counts_of(source: PyTree, state: PyTree) -> PyTree:
    """An optimizer state in which each `optax.apply_if_finite` has the counts of that in `source`."""

    def is_guard(x: Any) -> bool:
        return isinstance(x, optax.ApplyIfFiniteState)

    def merged(source: Any, state: Any) -> Any:
        if not is_guard(source):
            return state
        return source._replace(inner_state=with_counts_of(source.inner_state, state.inner_state))

    return jax.tree.map(merged, source, state, is_leaf=is_guard)


def all_finite(tree: PyTree) -> jax.Array:
    """Whether all numbers of a pytree are finite."""
    return reduce(
        jnp.logical_and, (jnp.isfinite(x).all() for x in jax.tree.leaves(tree)), jnp.bool_(True)
    )


def with_hidden_nan(mean: PyTree, mine: PyTree, state: PyTree) -> PyTree:
    """Makes a compressed mean NaN if any worker's term is not finite, so that the optimizer skips it.

    A compressor may leave a NaN in its residual without sending it. This costs an all-reduce of one number,
    and only if the optimizer with this state skips such steps.
    """
    if not skips_non_finite(state):
        return mean
    is_spoiled = worker.sum((~all_finite(mine)).astype(jnp.int32)) > 0
    return jax.tree.map(lambda x: jnp.where(is_spoiled, jnp.nan, x), mean)
