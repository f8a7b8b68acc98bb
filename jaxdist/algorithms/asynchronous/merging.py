"""Merges the model deltas in a server's buffer into one, by their mean or by their directions."""

from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.algorithms.base import widest
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import widened

Merge = Literal["mean", "directions"]
LEAST_NORM = 1e-12


class Sums(NamedTuple):
    """Running sums of the updates in the server's buffer, in at least float32.

    Attributes:
      vectors: like the parameters: the weighted sum of the model deltas, or of their directions.
      lengths: for each leaf the weighted sum of their norms. Empty for the mean.
      divisor: the number of updates, or for directions the sum of their weights.
    """

    vectors: PyTree
    lengths: PyTree
    divisor: jax.Array


def empty(params: Params, merge: Merge) -> Sums:
    """The sums of an empty buffer."""
    vectors = jax.tree.map(jnp.zeros_like, widened(params))
    lengths = jax.tree.map(lambda x: jnp.zeros((), x.dtype), vectors)
    return Sums(vectors, () if merge == "mean" else lengths, jnp.zeros((), widest(params)))


def add_delta(sums: Sums, d: PyTree, weight: jax.Array, merge: Merge) -> Sums:
    """Adds one model delta to the sums."""

    def add(total: jax.Array, x: jax.Array) -> jax.Array:
        return total + weight.astype(x.dtype) * x

    if merge == "mean":
        return Sums(jax.tree.map(add, sums.vectors, d), (), sums.divisor + 1)
    directions = jax.tree.map_with_path(lambda path, x: x if _is_embedding(path) else _unit(x), d)
    return Sums(
        jax.tree.map(add, sums.vectors, directions),
        jax.tree.map(add, sums.lengths, jax.tree.map(_norm, d)),
        sums.divisor + weight.astype(sums.divisor.dtype),
    )


def merged(sums: Sums, merge: Merge) -> PyTree:
    """The merged model delta of all updates in the buffer.

    >>> sums = empty(jnp.zeros(2), "directions")
    >>> for d in ([3.0, 0.0], [0.0, 1.0]):
    ...     sums = add_delta(sums, jnp.array(d), jnp.float32(1), "directions")
    >>> [round(x, 3) for x in merged(sums, "directions").tolist()]
    [1.414, 1.414]
    """

    def mean(total: jax.Array) -> jax.Array:
        return total / jnp.where(sums.divisor > 0, sums.divisor, 1).astype(total.dtype)

    if merge == "mean":
        return jax.tree.map(mean, sums.vectors)
    return jax.tree.map_with_path(
        lambda path, u, r: mean(u) if _is_embedding(path) else mean(r) * _unit(mean(u)),
        sums.vectors,
        sums.lengths,
    )


def _is_embedding(path: jax.tree_util.KeyPath) -> bool:
    return "embed" in jax.tree_util.keystr(path).lower()


def _norm(x: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.square(x).sum())


def _unit(x: jax.Array) -> jax.Array:
    return x / jnp.maximum(_norm(x), LEAST_NORM)
