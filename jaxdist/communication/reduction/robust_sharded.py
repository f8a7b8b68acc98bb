"""Robust aggregation of all workers' messages, sharded so that each worker computes 1/W of the result."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.communication.reduction import shards
from jaxdist.communication.reduction.base import Reducer, Residual, wide_shape
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets, segments
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape, size_bytes


class Messages(NamedTuple):
    """This worker's shard of n messages.

    Attributes:
      rows: one row for each message, `[n, share]`. The columns are in any order, and some may be padding.
      weights: `[n]`, the same for every worker; a message of weight 0 does not count.
      center: `[share]`, the previous result if the aggregator uses it, else zeros.
      total: turns a sum over these columns into the sum over whole messages. Columns may affect each other
        only through this function.
    """

    rows: jax.Array
    weights: jax.Array
    center: jax.Array
    total: Callable[[jax.Array], jax.Array] = worker.sum


@dataclass(frozen=True, repr=False)
class Robust:
    """An aggregator of messages of which some may be Byzantine; created by the functions of `jd.robust`.

    Attributes:
      name: the call that created it.
      combine: `Messages` -> this worker's shard of the result.
      least: the number of messages that it needs.
      sums: `sums(n)` -> how many numbers it sums over all workers, for n messages.
      remembers: whether it starts from its previous result.
    """

    name: str
    combine: Callable[[Messages], jax.Array]
    least: int = 1
    sums: Callable[[int], int] = lambda n: 0
    remembers: bool = False

    def __repr__(self) -> str:
        return self.name

    def check(self, count: int, what: str = "workers") -> None:
        """Rejects too few messages."""
        if count < self.least:
            raise Refused(
                f"jd.robust.{self.name} needs at least {self.least} {what}, and there are {count}; write "
                "smaller numbers, or jd.robust.centered_clipping(1.0, 1), which works with any number"
            )


def aggregate_shards(
    aggregator: Robust, shares: PyTree, weights: jax.Array, like: PyTree, center: PyTree
) -> PyTree:
    """The result of an aggregator, the same for every worker, in at least float32.

    Args:
      aggregator: the aggregator.
      shares: this worker's shard of n messages, in at least float32: leaves `[n, ...]`.
      weights: the weight of each message, `[n]`.
      like: the shapes of a message.
      center: the previous result, if the aggregator uses it.
    """
    if not jax.tree.leaves(shares):
        return shares

    rows, unpack = as_matrix(shares)
    dtype = rows.dtype
    start = jnp.zeros(rows.shape[1], dtype)
    if aggregator.remembers:
        parts = [x[None].astype(dtype) for x in jax.tree.leaves(shards.take_own_shard(center))]
        start = segments.concatenate_columns(parts)[0][0]

    own_result = unpack(aggregator.combine(Messages(rows, weights.astype(dtype), start)))
    return shards.gather_shards(own_result, like)


def as_matrix(shares: PyTree) -> tuple[jax.Array, Callable[[jax.Array], PyTree]]:
    """Makes a matrix of leaves `[n, ...]`, and returns the function that turns a row into leaves `[...]`."""
    leaves, structure = jax.tree.flatten(shares)
    dtype = np.result_type(*(x.dtype for x in leaves))
    rows, unpack = segments.concatenate_columns([x.astype(dtype) for x in leaves])

    def to_tree(row: jax.Array) -> PyTree:
        pairs = zip(unpack(row), leaves, strict=True)
        return structure.unflatten(part.astype(x.dtype) for part, x in pairs)

    return rows, to_tree


def robust_reducer(aggregator: Robust) -> Reducer:
    """An aggregator as a reducer, whose `mean` also takes `among`: whose messages count, bool `[workers]`."""

    def init(tree: PyTree) -> Residual:
        if not aggregator.remembers:
            return Residual((), ())
        center = jax.tree.map(jnp.zeros_like, upcast(tree))
        return Residual(center, ())

    def mean(
        tree: PyTree, residual: Residual, *, among: jax.Array | None = None, **_: Any
    ) -> tuple[PyTree, Residual]:
        aggregator.check(worker.count())
        weights = worker.present() if among is None else worker.present() & among

        # The result does not depend on which worker computes a shard, so workers that have dropped out still
        # do.
        with worker.with_faults(worker.Masks()):
            buffers, unpack = buckets.pack(shards.rows(upcast(tree), worker.count()), leading=1)
            own_shards = unpack(worker.all_to_all(buffers))
            wide = aggregate_shards(aggregator, own_shards, weights, tree, residual.shared)

        result = jax.tree.map(lambda x, like: x.astype(like.dtype), wide, tree)
        return result, Residual(wide if aggregator.remembers else (), ())

    def bytes_per_step(tree: PyTree, step: int) -> int:
        workers = worker.count()
        wide = jax.tree.map(wide_shape, tree)
        padded = size_bytes(cached_eval_shape(shards.rows, wide, workers))
        itemsize = max((x.dtype.itemsize for x in jax.tree.leaves(wide)), default=0)
        return padded + padded // workers + aggregator.sums(workers) * itemsize

    return Reducer(init, mean, bytes_per_step)
