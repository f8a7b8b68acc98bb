"""Tells from two states of any algorithm whether the step between them has discarded its gradient."""

from typing import Any

import jax

from jaxdist.algorithms.asynchronous.server_updates import Progress
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, was_skipped_by_all
from jaxdist.algorithms.synchronous import sharded_matrices
from jaxdist.algorithms.synchronous.sharded_all_reduce import ShardedAllReduceShared
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal, MatricesShared


def has_skipped(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """`was_skipped_by_all` that also finds the counters which whole-leaf ZeRO has packed into buffers."""

    skipped, before = was_skipped_by_all(old, new), _find_nodes(old, MatricesLocal)
    if not before or algorithm.inner is None:
        return skipped
    params = _find_nodes(old, MatricesShared | ShardedAllReduceShared)[0].params
    if not may_skip(jax.eval_shape(algorithm.inner.init, params)):
        return skipped
    packed = sharded_matrices.was_skipped(
        algorithm.inner, params, before[0], _find_nodes(new, MatricesLocal)[0]
    )
    if packed is None:
        return skipped
    return packed if skipped is None else packed | skipped


def have_all_waited(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """Whether no worker has taken a local step; None if that cannot happen.

    The workers of `jd.asynchronous_local` all wait if those that they wait for drop out. They still count as
    active then, so that the step has a mean loss.
    """
    if algorithm.alive is None or not algorithm.features.waits_for_server:
        return None
    before, after = (_find_nodes(x, Progress)[0].book.times.counts for x in (old, new))
    return (before == after).all()


def _find_nodes(state: State, kind: Any) -> list[Any]:
    return [x for x in jax.tree.leaves(state, lambda x: isinstance(x, kind)) if isinstance(x, kind)]
