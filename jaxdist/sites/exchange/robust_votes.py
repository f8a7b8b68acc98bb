"""Combines the messages of the sites with a robust aggregator in place of their mean.

The votes wait on the local disk, and pass through the devices in blocks of columns, so that memory does not
grow with the number of sites. Columns depend on each other only through the distances of whole messages.
Each pass over the blocks gets one more set of distances right, and the last pass gives the result.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.stages import Wrapped

from jaxdist import worker
from jaxdist.algorithms.features.ema import Averaged, WithAverages
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.communication import reduction
from jaxdist.communication.reduction import robust, shards
from jaxdist.communication.reduction.robust_sharded import Messages, as_matrix
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.exchange.spooled_rows import SpooledRows
from jaxdist.type_aliases import PyTree

# The numbers of all votes together that a device holds at a time, for each of its workers.
BLOCK = 2**22


class Votes(NamedTuple):
    """One vote for each site.

    Attributes:
      like: the shapes of a decoded message.
      parts: the votes for each group of `_group_leaves`; None for a group without numbers.
      weights: the weight of each vote.
    """

    like: PyTree
    parts: list[SpooledRows | None]
    weights: list[float]


class RobustAggregator:
    """Collects the votes of the sites, and aggregates them. Each worker handles its shard of the votes."""

    def __init__(self, aggregator: reduction.Robust, workers: SiteWorkers) -> None:
        def jit_for_blocks(aggregator: reduction.Robust) -> Wrapped:
            return jax.jit(
                workers.map(partial(_aggregate_block, aggregator), (0, 0, None, None), (0, None))
            )

        def as_leaves(
            row: jax.Array | None, like: tuple[jax.ShapeDtypeStruct, ...]
        ) -> list[jax.Array]:
            if row is None:
                return [jnp.zeros(x.shape, x.dtype) for x in like]
            return workers.map(partial(_unflatten, list(like)), (0,), None)(row)

        self.needs_center = aggregator.remembers
        self._to_row = jax.jit(workers.map(_to_row, (None,), 0))
        self._to_leaves = jax.jit(as_leaves, static_argnums=1)
        self._interpolate = jax.jit(lambda x, y, share: (1 - share) * x + share * y)
        self._aggregate_deltas = jit_for_blocks(aggregator)
        # Statistics are values and not deltas, so norm clipping does not apply to them.
        self._aggregate_statistics = jit_for_blocks(robust.median())

    def add(self, votes: Votes | None, mean: PyTree, weight: float, *, is_same_site: bool) -> Votes:
        """Appends a decoded message as a vote, or merges it into the last vote if that is the same site's."""
        rows = [self._make_row(leaves) for leaves in _group_leaves(mean)]
        if votes is None:
            like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)
            parts = [None if row is None else SpooledRows(row) for row in rows]
            return Votes(like, parts, [weight])

        site_weight = weight
        if is_same_site:
            site_weight += votes.weights.pop()
        votes.weights.append(site_weight)
        for stored, row in zip(votes.parts, rows, strict=True):
            if stored is None or row is None:
                continue
            if is_same_site:
                stored.append(self._interpolate(stored.pop(), row, weight / site_weight))
            else:
                stored.append(row)
        return votes

    def store_center(self, votes: Votes, agreed: PyTree) -> SpooledRows | None:
        """Moves the previous result from the outer state to the disk, if the aggregator starts from it."""
        if not self.needs_center or votes.parts[0] is None:
            return None
        return SpooledRows(self._to_row(jax.tree.leaves(_get_previous_result(agreed))))

    def aggregate(self, votes: Votes, center: SpooledRows | None) -> PyTree:
        """The aggregate of the votes, in the form of a decoded message."""
        weights = np.array(votes.weights)
        leaves = []
        for i, (stored, like) in enumerate(
            zip(votes.parts, _group_leaves(votes.like), strict=True)
        ):
            if stored is None:
                row = None
            elif i == 0:
                row = _aggregate_in_passes(self._aggregate_deltas, stored, center, weights)
            else:
                row = _aggregate_in_passes(self._aggregate_statistics, stored, None, weights)
            leaves += self._to_leaves(row, tuple(like))
        return jax.tree.structure(votes.like).unflatten(leaves)

    def _make_row(self, leaves: list[jax.Array]) -> jax.Array | None:
        return self._to_row(leaves) if any(x.size for x in leaves) else None


def _group_leaves(mean: PyTree) -> list[list[Any]]:
    """The leaves of a message in their order: those of the model delta, then each group of statistics."""
    if isinstance(mean, WithStatistics | WithAverages):
        return [*_group_leaves(mean.algorithm), jax.tree.leaves(mean.statistics)]
    return [jax.tree.leaves(mean)]


def _get_previous_result(agreed: PyTree) -> PyTree:
    """The result of the aggregator in the round before."""
    is_wrapped = isinstance(agreed, Averaged | WithStatistics | WithAverages)
    return _get_previous_result(agreed.algorithm) if is_wrapped else agreed.residual


def _flatten(leaves: list[jax.Array]) -> tuple[jax.Array, Callable[[jax.Array], PyTree]]:
    return as_matrix([x[None] for x in shards.take_own_shard(leaves)])


def _to_row(leaves: list[jax.Array]) -> jax.Array:
    matrix, _ = _flatten(leaves)
    return matrix[0]


def _unflatten(like: list[jax.ShapeDtypeStruct], row: jax.Array) -> list[jax.Array]:
    zeros = [jnp.zeros(x.shape, x.dtype) for x in like]
    _, split_row = _flatten(zeros)
    return shards.gather_shards(split_row(row), zeros)


def _aggregate_block(
    aggregator: reduction.Robust,
    rows: jax.Array,
    center: jax.Array | None,
    weights: jax.Array,
    totals: list[jax.Array],
) -> tuple[jax.Array, list[jax.Array]]:
    """The result for some columns, given the sums over all columns, and their terms of these sums."""
    terms = []

    def sum_over_columns(x: jax.Array) -> jax.Array:
        index = len(terms)
        terms.append(worker.sum(x))
        return totals[index] if totals else terms[index]

    start = jnp.zeros_like(rows[0]) if center is None else center[0].astype(rows.dtype)
    return aggregator.combine(
        Messages(rows, weights.astype(rows.dtype), start, sum_over_columns)
    ), terms


def _aggregate_in_passes(
    program: Wrapped, votes: SpooledRows, center: SpooledRows | None, weights: np.ndarray
) -> jax.Array:
    """Aggregates the votes with the program of `_aggregate_block`."""
    width = min(max(BLOCK // len(weights), 1), votes.columns)

    def load_block(start: int) -> tuple[jax.Array, jax.Array | None, np.ndarray]:
        rows = votes.read_block(start, width)
        center_row = None if center is None else center.read_block(start, width)
        return rows, center_row, weights

    def run_pass(totals: list[jax.Array]) -> Iterator[tuple[jax.Array, list[jax.Array]]]:
        for start in range(0, votes.columns, width):
            # Without waiting, all blocks would queue up in memory.
            yield jax.block_until_ready(program(*load_block(start), totals))

    # Each sum over all columns takes a pass, unless one block has them all.
    passes = 0
    if width < votes.columns:
        _, term_shapes = jax.eval_shape(program, *load_block(0), [])
        passes = len(term_shapes)

    totals = []
    for _ in range(passes):
        results = run_pass(totals)
        totals = next(results)[1]
        for _, terms in results:
            totals = [*map(jnp.add, totals, terms, strict=True)]
    return votes.join_blocks(result for result, _ in run_pass(totals))
