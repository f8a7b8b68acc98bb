"""Lets layers of Flax and Equinox that were not written for `jax.shard_map` run inside a step.

Three public functions are wrapped while a model is traced. Calls that work without them are unchanged.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.utils import patches


@contextlib.contextmanager
def patch_libraries() -> Iterator[None]:
    """The context in which a user's model is traced."""
    changes = [(jax.sharding, "auto_axes", _auto_axes)]
    if layers := sys.modules.get("equinox.nn"):
        changes += [(layers.State, "set", _set), (layers.BatchNorm, "__call__", _normalize)]
    consequence = "Layers that use it may fail inside a step."
    with contextlib.ExitStack() as stack:
        for change in changes:
            stack.enter_context(patches.replaced(*change, consequence=consequence))
        yield


@patches.wrapper
def _auto_axes(original: Any, *args: Any, axes: Any = None, **options: Any) -> Any:
    """`nnx.Embed` asks for all axes to be automatic, which the manual axis of the workers cannot be."""
    mesh = jax.sharding.get_abstract_mesh()
    if axes is None and mesh.manual_axes:
        axes = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    return original(*args, axes=axes, **options)


@patches.wrapper
def _set(original: Any, state: Any, item: Any, value: Any) -> Any:
    """Equinox wants a new state value to have the old one's type, including its mesh; constants have none."""

    def like(old: Any, new: Any) -> Any:
        if jnp.result_type(new) in (jnp.bfloat16, jnp.float16) and old.dtype == jnp.float32:
            new = new.astype(old.dtype)  # `compute_dtype` casts the examples, but not the state.
        before, after = jax.typeof(old), jax.typeof(jnp.asarray(new))
        fits = (before.shape, before.dtype) == (after.shape, after.dtype)
        return jnp.where(True, new, old) if fits and before != after else new

    if jax.tree.structure(old := state.get(item)) == jax.tree.structure(value):
        value = jax.tree.map(like, old, value)
    return original(state, item, value)


@patches.wrapper
def _normalize(original: Any, norm: Any, x: Any, state: Any, **options: Any) -> Any:
    """In the mode "ema", Equinox's BatchNorm trains only on inputs with the dtype of its statistics."""
    index, inference = getattr(norm, "ema_state_index", None), options.get("inference")
    if index is None or (norm.inference if inference is None else inference):
        return original(norm, x, state, **options)
    if (dtype := state.get(index)[0].dtype).itemsize <= x.dtype.itemsize:
        return original(norm, x, state, **options)
    y, state = original(norm, x.astype(dtype), state, **options)
    return y.astype(x.dtype), state
