"""The shapes of a function's results, traced once for each shape of its argument, and sizes in bytes."""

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
    kinds = tuple((x.shape, x.dtype) for x in leaves)
    return _traced(function, others, structure, kinds, getattr(jax.config, X64))


@functools.lru_cache(maxsize=1024)
def _traced(
    function: Callable[..., Any], others: tuple[Any, ...], structure: Any, kinds: Any, _x64: bool
) -> Any:
    tree = jax.tree.unflatten(structure, [jax.ShapeDtypeStruct(*kind) for kind in kinds])
    return jax.eval_shape(lambda tree: function(tree, *others), tree)


def size_bytes(tree: Any) -> int:
    """The total size in bytes of the arrays of a pytree.

    >>> size_bytes({"w": jax.numpy.zeros((3, 4)), "b": jax.numpy.zeros(4)})
    64
    """
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))
