"""Lets layers of Flax and Equinox that were not written for a mesh or for `jax.shard_map` run inside a step.

A few public functions are wrapped while a model is traced. Calls that work without them are unchanged.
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
    replacements = []
    if jax.sharding.get_abstract_mesh().manual_axes:
        replacements.append((jax.sharding, "auto_axes", _auto_axes))
    linen = sys.modules.get("flax.linen")
    if linen is not None:
        replacements.append((linen.Partitioned, "unbox", _unbox))
    equinox_nn = sys.modules.get("equinox.nn")
    if equinox_nn is not None:
        replacements.append((equinox_nn.State, "set", _set_state))
        replacements.append((equinox_nn.BatchNorm, "__call__", _call_batch_norm))
    consequence = "Layers that use it may fail inside a step."

    with contextlib.ExitStack() as stack:
        for replacement in replacements:
            stack.enter_context(patches.replaced(*replacement, consequence=consequence))
        yield


@patches.wrapper
def _auto_axes(original: Any, *args: Any, axes: Any = None, **options: Any) -> Any:
    """`nnx.Embed` asks for all axes to be automatic, which the manual axis of the workers cannot be."""
    mesh = jax.sharding.get_abstract_mesh()
    if axes is None and mesh.manual_axes:
        axes = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    return original(*args, axes=axes, **options)


@patches.wrapper
def _unbox(original: Any, box: Any, apply_constraint: bool = True) -> Any:
    """Under a mesh, Linen's `DenseGeneral` constrains its flat kernel by the axes of the whole one."""
    fits = len(box.names) <= getattr(box.value, "ndim", len(box.names))
    return original(box, apply_constraint and fits)


@patches.wrapper
def _set_state(original: Any, state: Any, item: Any, value: Any) -> Any:
    """Equinox wants a new state value to have the old one's type, including its mesh; constants have none."""

    def match_type(old: Any, new: Any) -> Any:
        if jnp.result_type(new) in (jnp.bfloat16, jnp.float16) and old.dtype == jnp.float32:
            new = new.astype(old.dtype)  # `compute_dtype` casts the examples, but not the state.
        old_type = jax.typeof(old)
        new_type = jax.typeof(jnp.asarray(new))
        is_compatible = old_type.shape == new_type.shape and old_type.dtype == new_type.dtype
        if is_compatible and old_type != new_type:
            return jnp.where(True, new, old)
        return new

    old_value = state.get(item)
    if jax.tree.structure(old_value) == jax.tree.structure(value):
        value = jax.tree.map(match_type, old_value, value)
    return original(state, item, value)


@patches.wrapper
def _call_batch_norm(original: Any, norm: Any, x: Any, state: Any, **options: Any) -> Any:
    """In the mode "ema", Equinox's BatchNorm trains only on inputs with the dtype of its statistics."""
    index = getattr(norm, "ema_state_index", None)
    if index is None:
        return original(norm, x, state, **options)

    is_inference = options.get("inference")
    if is_inference is None:
        is_inference = norm.inference
    if is_inference:
        return original(norm, x, state, **options)

    dtype = state.get(index)[0].dtype
    if dtype.itemsize <= x.dtype.itemsize:
        return original(norm, x, state, **options)
    y, state = original(norm, x.astype(dtype), state, **options)
    return y.astype(x.dtype), state
