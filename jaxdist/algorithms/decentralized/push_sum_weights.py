"""The numerators and the weight of push-sum, whose quotient is the parameters."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.shapes import cached_eval_shape, size_bytes


class Weighted(NamedTuple):
    """Parameters times a weight, and the weight.

    Attributes:
      numerator: like the parameters.
      weight: shape (), in at least float32.
    """

    numerator: PyTree
    weight: jax.Array


def unit_weight(params: Params) -> jax.Array:
    """The initial weight of push-sum: 1, in the widest dtype of the leaves, at least float32."""
    dtypes = [worker.accumulation_dtype(x.dtype) for x in jax.tree.leaves(params)]
    return jnp.ones((), max(dtypes, key=lambda dtype: jnp.dtype(dtype).itemsize))


def quotient(numerator: PyTree, weight: jax.Array | tuple[()]) -> PyTree:
    """The parameters, numerator / weight, in the dtypes of the numerators; an empty weight is 1."""
    if isinstance(weight, tuple):
        return numerator

    def divide(n: jax.Array) -> jax.Array:
        wide = worker.accumulation_dtype(n.dtype)
        return (n.astype(wide) / weight.astype(wide)).astype(n.dtype)

    return jax.tree.map(divide, numerator)


def weight_bytes(params: Params) -> int:
    """The bytes of the weight that goes with these parameters."""
    return size_bytes(cached_eval_shape(unit_weight, params))
