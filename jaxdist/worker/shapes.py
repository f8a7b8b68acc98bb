"""Shapes and sizes: a cached `jax.eval_shape`, sizes in bytes, and rounding for padding."""

import functools
from collections.abc import Callable, Hashable
from typing import Any

import jax

from jaxdist.worker.precision import X64


def cached_eval_shape(function: Callable[..., Any], tree: Any, *others: Hashable) -> Any:
    """The shapes of `function(tree, *others)`: `jax.eval_shape`, which takes a millisecond, with a cache.

    Args:
      function: its results depend only on its arguments. Pass the same function each time, not a new lambda.
      tree: a pytree of arrays or shapes.
      others: passed as they are.

    >>> cached_eval_shape(jax.numpy.atleast_2d, jax.numpy.ones(3))
    ShapeDtypeStruct(shape=(1, 3), dtype=float32)
    """
    leaves, structure = jax.tree.flatten(tree)
    leaf_types = tuple((x.shape, x.dtype) for x in leaves)
    return _eval_shape(function, others, structure, leaf_types, getattr(jax.config, X64))


@functools.lru_cache(maxsize=1024)
def _eval_shape(
    function: Callable[..., Any],
    others: tuple[Any, ...],
    structure: Any,
    leaf_types: Any,
    _x64: bool,
) -> Any:
    leaves = [jax.ShapeDtypeStruct(shape, dtype) for shape, dtype in leaf_types]
    tree = jax.tree.unflatten(structure, leaves)
    return jax.eval_shape(lambda tree: function(tree, *others), tree)


def size_bytes(tree: Any) -> int:
    """The total size in bytes of the arrays of a pytree.

    >>> size_bytes({"w": jax.numpy.zeros((3, 4)), "b": jax.numpy.zeros(4)})
    64
    """
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


def ceil_div(size: int, divisor: int) -> int:
    """The quotient, rounded up."""
    return -(-size // divisor)


def round_up(size: int, multiple: int) -> int:
    """The smallest multiple of `multiple` that is at least `size`."""
    return ceil_div(size, multiple) * multiple
