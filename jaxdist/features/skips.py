"""Tells from two states of any algorithm whether an optimizer has skipped the step between them."""

from typing import Any

import jax

from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, was_skipped_by_all
from jaxdist.algorithms.synchronous import sharded_matrices
from jaxdist.algorithms.synchronous.sharded_all_reduce import ShardedAllReduceShared
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal, MatricesShared


def has_skipped(algorithm: Algorithm, old: State, new: State) -> jax.Array | None:
    """`was_skipped_by_all` that also finds the counters which whole-leaf ZeRO has packed into buffers."""

    def nodes(state: State, kind: Any) -> list[Any]:
        return [
            x for x in jax.tree.leaves(state, lambda x: isinstance(x, kind)) if isinstance(x, kind)
        ]

    skipped, before = was_skipped_by_all(old, new), nodes(old, MatricesLocal)
    if not before or algorithm.inner is None:
        return skipped
    params = nodes(old, MatricesShared | ShardedAllReduceShared)[0].params
    if not may_skip(jax.eval_shape(algorithm.inner.init, params)):
        return skipped
    packed = sharded_matrices.was_skipped(
        algorithm.inner, params, before[0], nodes(new, MatricesLocal)[0]
    )
    if packed is None:
        return skipped
    return packed if skipped is None else packed | skipped
