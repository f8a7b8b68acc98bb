"""Keeps float32 master weights for trained arrays that arrive in 16 bits, which would round updates away."""

from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import SplitModel, get_trained_part, list_entries
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import Dtypes, with_dtypes
from jaxdist.algorithms.features.partition import get_model_layout
from jaxdist.execution.options import Execution
from jaxdist.type_aliases import Params


def has_half_weights(params: Params) -> bool:
    """Whether a split model has trained arrays in 16 bits."""
    return any(map(_is_half, jax.tree.leaves(get_trained_part(params))))


def make_masters(execution: Execution, params: Params) -> Params:
    """A split model, or its shapes, as the algorithm gets it."""
    if not execution.master_weights or not has_half_weights(params):
        return params
    masters = jax.tree.map(_widen, get_trained_part(params))
    if not isinstance(params, SplitModel):
        return masters
    _, frozen, mutable = params.parts()
    return params.layout.join(masters, frozen, mutable)


def note_dtypes(state: State, params: Params, masters: Params) -> State:
    """Gives a state that was made from `masters` the dtypes in which the user sees them."""
    if masters is params:
        return state

    def list_arrays(model: Params) -> list[Any]:
        if get_model_layout(state) is None:
            return jax.tree.leaves(model)
        return [x for _, x in list_entries(model)]

    pairs = enumerate(zip(list_arrays(params), list_arrays(masters), strict=True))
    names = tuple((i, x.dtype.name) for i, (x, master) in pairs if x.dtype != master.dtype)
    return with_dtypes(state, Dtypes(names))


def _is_half(x: Any) -> bool:
    return getattr(x, "dtype", None) in (jnp.bfloat16, jnp.float16)


def _widen(x: Any) -> Any:
    if not _is_half(x):
        return x
    return (
        x.update(dtype=jnp.float32)
        if isinstance(x, jax.ShapeDtypeStruct)
        else x.astype(jnp.float32)
    )
