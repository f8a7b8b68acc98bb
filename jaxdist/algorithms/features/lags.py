"""The EMA of mutable and personal arrays, stored as its lag: the average minus the current value.

    lag_t = decay (lag_(t-1) + x_(t-1) - x_t)

A lag of zero is a valid start at any time, so a checkpoint without lags can be resumed.
"""

import jax
import jax.numpy as jnp

from jaxdist.algorithms.features.decays import scale
from jaxdist.type_aliases import PyTree
from jaxdist.worker.precision import upcast


def init(tree: PyTree) -> PyTree:
    """The first lags of floating-point arrays, in at least float32."""
    return jax.tree.map(jnp.zeros_like, upcast(tree))


def advance(lags: PyTree, old: PyTree, new: PyTree, decay: float | jax.Array) -> PyTree:
    """The lags after a step from `old` to `new`."""

    def advance_leaf(lag: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
        # The difference of an infinite constant, such as an attention mask, would be NaN.
        return scale(decay, lag + jnp.where(old == new, 0, old - new))

    return jax.tree.map(advance_leaf, lags, upcast(old), upcast(new))


def read_averages(tree: PyTree, lags: PyTree) -> PyTree:
    """The EMA of arrays, in their dtypes."""
    return jax.tree.map(lambda x, lag: (upcast(x) + lag).astype(x.dtype), tree, lags)
