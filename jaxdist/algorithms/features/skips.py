"""Tells from two states of any algorithm whether the step between them has discarded its gradient."""

from typing import Any

import jax

from jaxdist.algorithms.asynchronous.server_updates import Progress
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features.loss_scale import get_loss_scale
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, was_skipped_by_all
from jaxdist.algorithms.synchronous import sharded_matrices
from jaxdist.algorithms.synchronous.sharded_all_reduce import ShardedAllReduceShared
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal, MatricesShared


def has_skipped(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """Whether an optimizer or a loss scale has skipped the step; None if there is neither."""
    skipped = _has_optimizer_skipped(algorithm, old, new)
    old_scale = get_loss_scale(old)
    new_scale = get_loss_scale(new)
    if old_scale is None or new_scale is None:
        return skipped
    has_overflowed = new_scale.overflows > old_scale.overflows
    return has_overflowed if skipped is None else skipped | has_overflowed


def _has_optimizer_skipped(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """`was_skipped_by_all` that also finds the counters which whole-leaf ZeRO has packed into buffers."""
    skipped = was_skipped_by_all(old, new)
    old_buffers = find_nodes(old, MatricesLocal)
    if not old_buffers or algorithm.inner is None:
        return skipped
    params = find_nodes(old, MatricesShared | ShardedAllReduceShared)[0].params
    if not may_skip(jax.eval_shape(algorithm.inner.init, params)):
        return skipped

    new_buffers = find_nodes(new, MatricesLocal)
    skipped_in_buffers = sharded_matrices.was_skipped(
        algorithm.inner, params, old_buffers[0], new_buffers[0]
    )
    if skipped_in_buffers is None:
        return skipped
    return skipped_in_buffers if skipped is None else skipped_in_buffers | skipped


def have_all_waited(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """Whether no worker has taken a local step; None if that cannot happen.

    The workers of `jd.asynchronous_local` all wait if those that they wait for drop out. They still count as
    active then, so that the step has a mean loss.
    """
    if algorithm.alive is None or not algorithm.features.waits_for_server:
        return None
    old_counts = find_nodes(old, Progress)[0].book.times.counts
    new_counts = find_nodes(new, Progress)[0].book.times.counts
    return (old_counts == new_counts).all()


def find_nodes(state: State, node_type: Any) -> list[Any]:
    """The nodes of a type in a state."""
    nodes = jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, node_type))
    return [x for x in nodes if isinstance(x, node_type)]
