"""Parameters as 8-bit integers with scales, for `jaxdist export --int8`."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import SplitModel
from jaxdist.adapter.structure import Role
from jaxdist.type_aliases import PyTree

LEVELS = 127


class Int8(NamedTuple):
    """An array as `values * scales`, rounded to nearest.

    Attributes:
      values: int8, with the shape of the array.
      scales: float32 [1, ..., outputs], one for each entry of the last axis.
      dtype: the dtype of the original array.
    """

    values: jax.Array
    scales: jax.Array
    dtype: Any


def to_int8(params: PyTree) -> PyTree:
    """Replaces every floating leaf with two or more axes by an `Int8`; biases and norms stay as they are.

    The last axis of a kernel counts the outputs of its layer. The error is at most half a scale, which is the
    largest magnitude of an output's weights over 127. The mutable arrays of a model, and the tables and masks
    of an NNX module, are not weights. They stay as they are, and so does any array with an infinite value.

    >>> narrow = to_int8({"kernel": jnp.array([[1.27, -2.0], [0.5, 2.54]]), "bias": jnp.ones(2)})
    >>> narrow["kernel"].values.tolist(), narrow["bias"].tolist()
    ([[127, -100], [50, 127]], [1.0, 1.0])
    """

    def leaf(x: jax.Array) -> Any:
        if x.ndim < 2 or not jnp.issubdtype(x.dtype, jnp.floating) or not jnp.isfinite(x).all():
            return x
        wide = x.astype(jnp.float32)
        largest = jnp.abs(wide).max(tuple(range(x.ndim - 1)), keepdims=True, initial=0)
        scales = jnp.where(largest == 0, 1, largest / LEVELS)
        return Int8(jnp.rint(wide / scales).astype(jnp.int8), scales, x.dtype)

    if not isinstance(params, SplitModel):
        return jax.tree.map(leaf, params)
    is_weight = [
        x.role != Role.MUTABLE if x.module is None else x.is_param for x in params.layout.entries
    ]
    pairs = zip(params.arrays, is_weight, strict=True)
    return params.layout.build([leaf(x) if weight else x for x, weight in pairs])


def from_int8(params: PyTree) -> PyTree:
    """Dequantizes every `Int8` leaf to its original dtype."""

    def leaf(x: Any) -> Any:
        return (
            (x.values.astype(jnp.float32) * x.scales).astype(x.dtype) if isinstance(x, Int8) else x
        )

    return jax.tree.map(leaf, params, is_leaf=lambda x: isinstance(x, Int8))


def split(params: PyTree) -> tuple[PyTree, PyTree]:
    """Splits quantized parameters into a tree of values and a tree of scales (None if unquantized)."""

    def of(name: str, otherwise: Any) -> PyTree:
        return jax.tree.map(
            lambda x: getattr(x, name) if isinstance(x, Int8) else otherwise(x),
            params,
            is_leaf=lambda x: isinstance(x, Int8),
        )

    return of("values", lambda x: x), of("scales", lambda x: None)
