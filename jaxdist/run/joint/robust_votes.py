"""Combines the messages of the sites with a robust aggregator in place of their mean."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import reduction
from jaxdist.algorithms.base import State
from jaxdist.features.ema import Averaged, WithAverages
from jaxdist.features.partitioned_algorithm import WithStatistics
from jaxdist.reduction import robust, shards
from jaxdist.reduction.robust_sharded import aggregate_shards
from jaxdist.type_aliases import PyTree


def robust_sum(
    rule: reduction.Robust,
    over_workers: Callable[..., Any],
    *,
    decoded: Callable[[PyTree], PyTree],
    agreed_of: Callable[[State], PyTree],
) -> tuple[Callable[..., Any], Callable[..., tuple[PyTree, float]]]:
    """The programs `add` and `aggregate` of `OuterPrograms`.

    Each worker holds its shard of every message.
    """
    share = jax.jit(over_workers(shards.share, (None,), 0))

    def of_worker(each: list[PyTree], weights: jax.Array, agreed: PyTree) -> PyTree:
        stacked = jax.tree.map(lambda *x: jnp.stack(x), *each)
        if isinstance(agreed, Averaged):
            return of_worker(each, weights, agreed.algorithm)
        if not isinstance(agreed, WithStatistics | WithAverages):
            return aggregate_shards(rule, stacked, weights, agreed.params, agreed.residual)
        # Statistics are values and not deltas, so norm clipping does not apply to them.
        statistics = aggregate_shards(
            robust.median(), stacked.statistics, weights, agreed.statistics, ()
        )
        return type(agreed)(
            of_worker([x.algorithm for x in each], weights, agreed.algorithm), statistics
        )

    reduce = jax.jit(over_workers(of_worker, (0, None, None), None))

    def aggregate(votes: list[tuple[PyTree, float]], _: float, before: Any) -> tuple[PyTree, float]:
        agreed = agreed_of(before) if isinstance(before, State) else before
        return reduce([x for x, _ in votes], np.array([weight for _, weight in votes]), agreed), 1.0

    merged = jax.jit(lambda a, b, part: jax.tree.map(lambda x, y: (1 - part) * x + part * y, a, b))

    def add(total: Any, mean: PyTree, weight: float = 1.0, is_same_site: bool = False) -> Any:
        votes, vote, weight = [*(total or [])], share(decoded(mean)), float(weight)
        if is_same_site:
            earlier, before = votes.pop()
            vote, weight = merged(earlier, vote, weight / (before + weight)), before + weight
        return [*votes, (vote, weight)]

    return add, aggregate
