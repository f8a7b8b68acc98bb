"""Models that are given as a function that makes them, and their shapes."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.leaves import is_module
from jaxdist.adapter.structure import flatten
from jaxdist.utils import error_texts


def is_function(model: Any) -> bool:
    """Whether this is a function instead of a model; most models can be called too."""
    return callable(model) and not is_module(model) and jax.tree_util.all_leaves([model])


def build_model(function: Callable[[], Any]) -> Any:
    """Calls a function that makes a model.

    An annotated NNX variable shards itself eagerly, which fails without a mesh that has all its axes. The
    function is then called again without eager sharding, because the trainer shards the model later.
    """
    try:
        return function()
    except ValueError as error:
        if not error_texts.search(error_texts.NO_MESH_FOR_VARIABLE, error):
            raise
        from flax import nnx

        with nnx.use_eager_sharding(False):
            return function()


def abstract_model(model: Any) -> Any:
    """Returns a model unchanged; a function that makes one is traced, to a model with shapes for arrays."""
    if not is_function(model):
        return model
    structures = []

    def build_arrays() -> list[Any]:
        flat = flatten(build_model(partial(call_with_key_if_needed, model)))
        structures.append(flat.structure)
        return [jnp.asarray(leaf.value) for leaf in flat.leaves]

    try:
        shapes = jax.eval_shape(build_arrays)
    except Exception:  # A library that gets a tracer may raise any exception.
        return build_model(partial(call_with_key_if_needed, model))
    return structures[-1].merge(shapes)


def call_with_key_if_needed(function: Callable[..., Any], key: jax.Array | None = None) -> Any:
    """Calls a function with a key if it needs an argument; the signature of a wrapper would hide that."""
    try:
        return function()
    except TypeError as error:
        if not error_texts.search(error_texts.MISSING_POSITIONAL, error):
            raise
    return function(jax.random.key(0) if key is None else key)
