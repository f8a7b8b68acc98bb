"""Stores parameters as 8-bit integers with scales, for `jaxdist export --int8`."""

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
    if not isinstance(params, SplitModel):
        return jax.tree.map(_quantize, params)

    arrays = []
    for x, entry in zip(params.arrays, params.layout.entries, strict=True):
        is_weight = entry.role != Role.MUTABLE if entry.module is None else entry.is_param
        arrays.append(_quantize(x) if is_weight else x)
    return params.layout.build(arrays)


def _quantize(x: jax.Array) -> jax.Array | Int8:
    if x.ndim < 2 or not jnp.issubdtype(x.dtype, jnp.floating) or not jnp.isfinite(x).all():
        return x
    wide = x.astype(jnp.float32)
    largest = jnp.abs(wide).max(tuple(range(x.ndim - 1)), keepdims=True, initial=0)
    scales = jnp.where(largest == 0, 1, largest / LEVELS)
    return Int8(jnp.rint(wide / scales).astype(jnp.int8), scales, x.dtype)


def from_int8(params: PyTree) -> PyTree:
    """Dequantizes every `Int8` leaf to its original dtype."""
    return jax.tree.map(_dequantize, params, is_leaf=_is_int8)


def _dequantize(x: jax.Array | Int8) -> jax.Array:
    if not isinstance(x, Int8):
        return x
    return (x.values.astype(jnp.float32) * x.scales).astype(x.dtype)


def split_scales(params: PyTree) -> tuple[PyTree, PyTree]:
    """Splits quantized parameters into a tree of values and a tree of scales (None if unquantized)."""
    values = jax.tree.map(lambda x: x.values if _is_int8(x) else x, params, is_leaf=_is_int8)
    scales = jax.tree.map(lambda x: x.scales if _is_int8(x) else None, params, is_leaf=_is_int8)
    return values, scales


def _is_int8(x: object) -> bool:
    return isinstance(x, Int8)
