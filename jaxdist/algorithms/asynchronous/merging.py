"""Merges the model deltas in a server's buffer into one, by their mean or by their directions."""

from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.tree_util import KeyPath

from jaxdist.algorithms.base import widest_dtype
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast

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


def init_sums(params: Params, merge: Merge) -> Sums:
    """The sums of an empty buffer."""
    vectors = jax.tree.map(jnp.zeros_like, upcast(params))
    lengths = jax.tree.map(lambda x: jnp.zeros((), x.dtype), vectors)
    return Sums(vectors, () if merge == "mean" else lengths, jnp.zeros((), widest_dtype(params)))


def add_delta(sums: Sums, d: PyTree, weight: jax.Array, merge: Merge) -> Sums:
    """Adds one model delta to the sums."""

    def add(total: jax.Array, x: jax.Array) -> jax.Array:
        return total + weight.astype(x.dtype) * x

    if merge == "mean":
        return Sums(jax.tree.map(add, sums.vectors, d), (), sums.divisor + 1)

    def to_direction(path: KeyPath, x: jax.Array) -> jax.Array:
        return x if _is_embedding(path) else _normalize(x)

    directions = jax.tree.map_with_path(to_direction, d)
    return Sums(
        jax.tree.map(add, sums.vectors, directions),
        jax.tree.map(add, sums.lengths, jax.tree.map(_norm, d)),
        sums.divisor + weight.astype(sums.divisor.dtype),
    )


def merge_deltas(sums: Sums, merge: Merge) -> PyTree:
    """The merged model delta of all updates in the buffer.

    >>> sums = init_sums(jnp.zeros(2), "directions")
    >>> for d in ([3.0, 0.0], [0.0, 1.0]):
    ...     sums = add_delta(sums, jnp.array(d), jnp.float32(1), "directions")
    >>> [round(x, 3) for x in merge_deltas(sums, "directions").tolist()]
    [1.414, 1.414]
    """

    def mean(total: jax.Array) -> jax.Array:
        return total / jnp.where(sums.divisor > 0, sums.divisor, 1).astype(total.dtype)

    def merge_directions(path: KeyPath, vector: jax.Array, length: jax.Array) -> jax.Array:
        if _is_embedding(path):
            return mean(vector)
        return mean(length) * _normalize(mean(vector))

    if merge == "mean":
        return jax.tree.map(mean, sums.vectors)
    return jax.tree.map_with_path(merge_directions, sums.vectors, sums.lengths)


def _is_embedding(path: KeyPath) -> bool:
    return "embed" in jax.tree_util.keystr(path).lower()


def _norm(x: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.square(x).sum())


def _normalize(x: jax.Array) -> jax.Array:
    return x / jnp.maximum(_norm(x), LEAST_NORM)
