"""Compensated running sums: each sum is stored as two numbers, the second of which is the rounding error.

Some sums of T terms have to cancel over all workers. In one number their error is about sqrt(T) roundings. An
algorithm that adds such a sum to the parameters at every step accumulates that error, and the workers' mean
drifts. Two numbers have twice the digits (Knuth, The Art of Computer Programming 2, 4.2.2, theorem B).
"""

import math
from collections.abc import Callable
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


def add_sums(a: Sum, b: Sum) -> Sum:
    """The compensated sum of a and b.

    >>> small = Sum(jnp.float32(1e-9), jnp.float32(0))
    >>> total = add_sums(Sum(jnp.float32(1), jnp.float32(0)), small)
    >>> total = add_sums(total, Sum(jnp.float32(-1), jnp.float32(0)))
    >>> print(value(total))
    1e-09
    """

    def add(
        a_high: jax.Array, a_low: jax.Array, b_high: jax.Array, b_low: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        high, error = _two_sum(a_high, b_high)
        return _fast_two_sum(high, error + (a_low + b_low))

    return map_to_sum(add, a.high, a.low, b.high, b.low)


def sum_terms(terms: list[jax.Array]) -> tuple[jax.Array, jax.Array]:
    """The sum of one or more arrays as (high, low); low is the sum of all rounding errors.

    >>> high, low = sum_terms([jnp.float32(1), jnp.float32(1e-9), jnp.float32(-1)])
    >>> print(high + low)
    1e-09
    """
    high = terms[0]
    low = jnp.zeros_like(high)
    for term in terms[1:]:
        high, error = _two_sum(high, term)
        low = low + error
    return high, low


def map_to_sum(function: Callable[..., tuple[Any, Any]], *trees: PyTree) -> Sum:
    """Applies `function`, which returns (high, low), to the leaves of the trees, and collects a `Sum`.

    >>> print(map_to_sum(lambda x: (x, 0 * x), {"w": 2.0}))
    Sum(high={'w': 2.0}, low={'w': 0.0})
    """
    pairs = [function(*leaves) for leaves in zip(*map(jax.tree.leaves, trees), strict=True)]
    structure = jax.tree.structure(trees[0])
    highs = [high for high, _ in pairs]
    lows = [low for _, low in pairs]
    return Sum(structure.unflatten(highs), structure.unflatten(lows))


def multiply(factor: Any, x: jax.Array) -> jax.Array:
    """A product that is rounded in the same way wherever it is used; see `round_product`.

    >>> print(multiply(0.5, jnp.float32(3)))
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
    info = jnp.finfo(product.dtype)
    return jax.lax.reduce_precision(product, info.nexp, info.nmant - 1)


def scale_sum(total: Sum, factor: float) -> Sum:
    """The sum times a factor; exact for powers of two."""
    mantissa, _ = math.frexp(factor)
    if mantissa == 0.5:
        return jax.tree.map(lambda x: factor * x, total)
    return jax.tree.map(lambda x: multiply(factor, x), total)


def apply_change(x: PyTree, rest: PyTree, change: Sum, *more: PyTree) -> tuple[PyTree, PyTree]:
    """Adds a change to parameters, and returns them in their own dtypes together with the rounding error.

    Args:
      x: parameters.
      rest: the rounding error that the previous call returned, in at least float32; initially zeros.
      change: the change to add.
      more: further changes, pytrees like `x`.

    >>> x, rest = jnp.bfloat16(1), jnp.float32(0)
    >>> for _ in range(100):
    ...     x, rest = apply_change(x, rest, Sum(jnp.float32(1e-3), jnp.float32(0)))
    >>> print(x, (x + rest).round(4))
    1.10156 1.1
    """

    def apply_to_leaf(
        x: jax.Array, rest: jax.Array, high: jax.Array, low: jax.Array, *more: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        terms = [term.astype(high.dtype) for term in (x, *more)]
        total, error = sum_terms([*terms, high])
        total, error = _fast_two_sum(total, error + (rest + low))
        new = total.astype(x.dtype)
        return new, (total - new.astype(total.dtype)) + error

    new, error = map_to_sum(apply_to_leaf, x, rest, *change, *more)
    return new, error


def value(total: Sum) -> PyTree:
    """The sum as one number, high + low."""
    return jax.tree.map(jnp.add, total.high, total.low)


def _two_sum(a: jax.Array, b: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The rounded a + b, and its exact rounding error."""
    s = a + b
    b_rounded = s - a
    return s, (a - (s - b_rounded)) + (b - b_rounded)


def _fast_two_sum(high: jax.Array, low: jax.Array) -> tuple[jax.Array, jax.Array]:
    """As `_two_sum`, for a sum and its accumulated rounding errors, in half the operations (Dekker 1971)."""
    s = high + low
    return s, low - (s - high)
