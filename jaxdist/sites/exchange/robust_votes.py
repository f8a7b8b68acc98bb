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

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.ema import Averaged, WithAverages
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.communication import reduction
from jaxdist.communication.reduction import robust, shards
from jaxdist.communication.reduction.robust_sharded import Messages, as_matrix
from jaxdist.sites.exchange.spooled_rows import SpooledRows
from jaxdist.type_aliases import PyTree

# The numbers of all votes together that a device holds at a time, for each of its workers.
BLOCK = 2**22


class Votes(NamedTuple):
    """One vote for each site.

    Attributes:
      like: the shapes of a decoded message.
      parts: the votes for each of its `_parts`; None for a part without numbers.
      weights: the weight of each vote.
    """

    like: PyTree
    parts: list[SpooledRows | None]
    weights: list[float]


def robust_sum(
    rule: reduction.Robust,
    over_workers: Callable[..., Any],
    *,
    decoded: Callable[[PyTree], PyTree],
    agreed_of: Callable[[State], PyTree],
) -> tuple[Callable[..., Any], Callable[..., tuple[PyTree, float]]]:
    """The programs `add` and `aggregate` of `OuterPrograms`. Each worker handles its shard of the votes."""
    as_row = jax.jit(over_workers(lambda tree: _flattened(tree)[0][0], (None,), 0))
    merged = jax.jit(lambda x, y, part: (1 - part) * x + part * y)
    # Statistics are values and not deltas, so norm clipping does not apply to them.
    of_deltas, of_statistics = (
        jax.jit(over_workers(partial(_of_block, x), (0, 0, None, None), (0, None)))
        for x in (rule, robust.median())
    )

    @partial(jax.jit, static_argnums=1)
    def as_leaves(row: jax.Array | None, like: tuple[Any, ...]) -> list[jax.Array]:
        if row is None:
            return [jnp.zeros(x.shape, x.dtype) for x in like]
        return over_workers(partial(_unflattened, [*like]), (0,), None)(row)

    def add(total: Any, mean: PyTree, weight: float = 1.0, is_same_site: bool = False) -> Votes:
        mean, weight = decoded(mean), float(weight)
        rows = [as_row(x) if any(y.size for y in x) else None for x in _parts(mean)]
        if total is None:
            like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)
            return Votes(like, [None if x is None else SpooledRows(x) for x in rows], [weight])
        both = weight + (total.weights.pop() if is_same_site else 0.0)
        for votes, row in zip(total.parts, rows, strict=True):
            if votes:
                votes.append(merged(votes.pop(), row, weight / both) if is_same_site else row)
        total.weights.append(both)
        return total

    def aggregate(total: Votes, _: float, before: Any) -> tuple[PyTree, float]:
        program, center, leaves = of_deltas, None, []
        if rule.remembers and total.parts[0]:
            previous = _previous(agreed_of(before) if isinstance(before, State) else before)
            center = SpooledRows(as_row(jax.tree.leaves(previous)))
        for votes, like in zip(total.parts, _parts(total.like), strict=True):
            row = votes and _in_passes(program, votes, center, np.array(total.weights))
            leaves += as_leaves(row, tuple(like))
            program, center = of_statistics, None
        return jax.tree.structure(total.like).unflatten(leaves), 1.0

    return add, aggregate


def _parts(mean: PyTree) -> list[list[Any]]:
    """The leaves of a message in their order: those of the model delta, then each group of statistics."""
    if isinstance(mean, WithStatistics | WithAverages):
        return [*_parts(mean.algorithm), jax.tree.leaves(mean.statistics)]
    return [jax.tree.leaves(mean)]


def _previous(agreed: PyTree) -> PyTree:
    """The result of the aggregator in the round before."""
    is_wrapped = isinstance(agreed, Averaged | WithStatistics | WithAverages)
    return _previous(agreed.algorithm) if is_wrapped else agreed.residual


def _flattened(leaves: list[jax.Array]) -> tuple[jax.Array, Callable[[jax.Array], PyTree]]:
    return as_matrix([x[None] for x in shards.share(leaves)])


def _unflattened(like: list[Any], row: jax.Array) -> list[jax.Array]:
    zeros = [jnp.zeros(x.shape, x.dtype) for x in like]
    return shards.gathered(_flattened(zeros)[1](row), zeros)


def _of_block(
    rule: reduction.Robust,
    rows: jax.Array,
    center: jax.Array | None,
    weights: jax.Array,
    totals: list[jax.Array],
) -> tuple[jax.Array, list[jax.Array]]:
    """The result for some columns, given the sums over all columns, and their terms of these sums."""
    terms = []

    def total(x: jax.Array) -> jax.Array:
        terms.append(worker.sum(x))
        return (totals or terms)[len(terms) - 1]

    start = jnp.zeros_like(rows[0]) if center is None else center[0].astype(rows.dtype)
    return rule.combine(Messages(rows, weights.astype(rows.dtype), start, total)), terms


def _in_passes(
    program: Any, votes: SpooledRows, center: SpooledRows | None, weights: np.ndarray
) -> jax.Array:
    """Aggregates the votes with the program of `_of_block`."""
    width = min(max(BLOCK // len(weights), 1), votes.columns)

    def inputs(start: int) -> tuple[Any, ...]:
        return votes.block(start, width), center and center.block(start, width), weights

    def one_pass(totals: list[jax.Array]) -> Iterator[Any]:
        for start in range(0, votes.columns, width):
            # Without waiting, all blocks would queue up in memory.
            yield jax.block_until_ready(program(*inputs(start), totals))

    passes = len(program.eval_shape(*inputs(0), [])[1]) if width < votes.columns else 0
    totals = []
    for _ in range(passes):
        results = one_pass(totals)
        totals = next(results)[1]
        for _, terms in results:
            totals = [*map(jnp.add, totals, terms)]
    return votes.joined(result for result, _ in one_pass(totals))
