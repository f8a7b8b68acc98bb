"""Compensated running sums: each sum is stored as two numbers, the second of which is the rounding error.

Some sums of T terms have to cancel over all workers. In one number their error is about sqrt(T) roundings. A
algorithm that adds such a sum to the parameters at every step accumulates that error, and the workers' mean
drifts. Two numbers have twice the digits (Knuth, The Art of Computer Programming 2, 4.2.2, theorem B).
"""

import math
from collections.abc import Callable
from functools import reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.type_aliases import PyTree


class Sum(NamedTuple):
    """A sum, stored as high + low.

    Attributes:
      high: the rounded sum, in at least float32.
      low: its rounding error.
    """

    high: PyTree
    low: PyTree


def zero_sum(like: PyTree) -> Sum:
    """An empty sum: zeros like the leaves of `like`, in at least float32.

    >>> value(zero_sum({"w": jnp.ones(2, jnp.bfloat16)}))
    {'w': Array([0., 0.], dtype=float32)}
    """
    zeros = jax.tree.map(lambda x: jnp.zeros_like(x, worker.accumulation_dtype(x.dtype)), like)
    return Sum(zeros, jax.tree.map(jnp.zeros_like, zeros))


def plus(a: Sum, b: Sum) -> Sum:
    """The compensated sum of a and b.

    >>> small = Sum(jnp.float32(1e-9), jnp.float32(0))
    >>> total = plus(plus(Sum(jnp.float32(1), jnp.float32(0)), small), Sum(jnp.float32(-1), jnp.float32(0)))
    >>> print(value(total))
    1e-09
    """

    def both(a: jax.Array, rest: jax.Array, b: jax.Array, more: jax.Array) -> tuple[Any, Any]:
        high, low = _two_sum(a, b)
        return _fast_two_sum(high, low + (rest + more))

    return split(both, a.high, a.low, b.high, b.low)


def of_terms(terms: list[jax.Array]) -> tuple[jax.Array, jax.Array]:
    """The sum of one or more arrays as (high, low); low is the sum of all rounding errors.

    >>> high, low = of_terms([jnp.float32(1), jnp.float32(1e-9), jnp.float32(-1)])
    >>> print(high + low)
    1e-09
    """

    def then(so_far: tuple[jax.Array, jax.Array], x: jax.Array) -> tuple[jax.Array, jax.Array]:
        high, low = _two_sum(so_far[0], x)
        return high, so_far[1] + low

    return reduce(then, terms[1:], (terms[0], jnp.zeros_like(terms[0])))


def split(made: Callable[..., tuple[Any, Any]], *trees: PyTree) -> Sum:
    """Applies `made`, which returns (high, low), to the leaves of the trees, and collects a `Sum`.

    >>> print(split(lambda x: (x, 0 * x), {"w": 2.0}))
    Sum(high={'w': 2.0}, low={'w': 0.0})
    """
    pairs = [made(*leaves) for leaves in zip(*map(jax.tree.leaves, trees), strict=True)]
    structure = jax.tree.structure(trees[0])
    return Sum(*(jax.tree.unflatten(structure, [pair[i] for pair in pairs]) for i in range(2)))


def times(factor: Any, x: jax.Array) -> jax.Array:
    """A product that is rounded in the same way wherever it is used; see `round_product`.

    >>> print(times(0.5, jnp.float32(3)))
    1.5
    """
    return round_product(jnp.asarray(factor).astype(x.dtype) * x)


def round_product(product: jax.Array) -> jax.Array:
    """Rounds a product to one bit less than its precision.

    Otherwise XLA may fuse the product with a following addition (FMA), without rounding in between, in one
    place and not in another. Then a worker would not give away exactly what another receives.

    >>> print(round_product(jnp.float32(1) / 3 * 3))
    1.0
    """
    kept = jnp.finfo(product.dtype)
    return jax.lax.reduce_precision(product, kept.nexp, kept.nmant - 1)


def scaled(total: Sum, factor: float) -> Sum:
    """The sum times a factor; exact for powers of two."""
    if math.frexp(factor)[0] == 0.5:
        return jax.tree.map(lambda x: factor * x, total)
    return jax.tree.map(lambda x: times(factor, x), total)


def moved(x: PyTree, rest: PyTree, change: Sum, *more: PyTree) -> tuple[PyTree, PyTree]:
    """Adds a change to parameters, and returns them in their own dtypes together with the rounding error.

    Args:
      x: parameters.
      rest: the rounding error that the previous call returned, in at least float32; initially zeros.
      change: the change to add.
      more: further changes, pytrees like `x`.

    >>> x, rest = jnp.bfloat16(1), jnp.float32(0)
    >>> for _ in range(100):
    ...     x, rest = moved(x, rest, Sum(jnp.float32(1e-3), jnp.float32(0)))
    >>> print(x, (x + rest).round(4))
    1.10156 1.1
    """

    def moved_leaf(
        x: jax.Array, rest: jax.Array, high: jax.Array, low: jax.Array, *more: jax.Array
    ) -> tuple[Any, Any]:
        whole, error = of_terms([*(y.astype(high.dtype) for y in (x, *more)), high])
        whole, error = _fast_two_sum(whole, error + (rest + low))
        new = whole.astype(x.dtype)
        return new, (whole - new.astype(whole.dtype)) + error

    new, dropped = split(moved_leaf, x, rest, *change, *more)
    return new, dropped


def value(total: Sum) -> PyTree:
    """The sum as one number, high + low."""
    return jax.tree.map(jnp.add, total.high, total.low)


def _two_sum(a: jax.Array, b: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The rounded a + b, and its exact rounding error."""
    s = a + b
    away = s - a
    return s, (a - (s - away)) + (b - away)


def _fast_two_sum(high: jax.Array, low: jax.Array) -> tuple[jax.Array, jax.Array]:
    """As `_two_sum`, for a sum and its accumulated rounding errors, in half the operations (Dekker 1971)."""
    s = high + low
    return s, low - (s - high)
