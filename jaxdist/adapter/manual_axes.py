"""Lets layers of Flax and Equinox that were not written for `jax.shard_map` run inside a step.

Three public functions are wrapped while a model is traced. Calls that work without them are unchanged.
"""

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

_LOCK = threading.Lock()
# By the name of a function that is wrapped: the original, and how many blocks need the wrapper.
_WRAPPED: dict[str, tuple[Any, int]] = {}


@contextlib.contextmanager
def patch_libraries() -> Iterator[None]:
    """The context in which a user's model is traced."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(_wrapped(jax.sharding, "auto_axes", _auto_axes))
        if layers := sys.modules.get("equinox.nn"):
            stack.enter_context(_wrapped(layers.State, "set", _set))
            stack.enter_context(_wrapped(layers.BatchNorm, "__call__", _normalize))
        yield


@contextlib.contextmanager
def _wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replaces a function by `wrapper(original, ...)` until no thread is in such a block any more."""
    with _LOCK:
        original, count = _WRAPPED.get(name, (getattr(owner, name), 0))
        _WRAPPED[name] = original, count + 1
        setattr(owner, name, functools.wraps(original)(lambda *x, **y: wrapper(original, *x, **y)))
    try:
        yield
    finally:
        with _LOCK:
            if count := _WRAPPED.pop(name)[1] - 1:
                _WRAPPED[name] = original, count
            else:
                setattr(owner, name, original)


def _auto_axes(original: Any, *args: Any, axes: Any = None, **options: Any) -> Any:
    """`nnx.Embed` asks for all axes to be automatic, which the manual axis of the workers cannot be."""
    mesh = jax.sharding.get_abstract_mesh()
    if axes is None and mesh.manual_axes:
        axes = tuple(name for name in mesh.axis_names if name not in mesh.manual_axes)
    return original(*args, axes=axes, **options)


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


def _normalize(original: Any, norm: Any, x: Any, state: Any, **options: Any) -> Any:
    """In the mode "ema", Equinox's BatchNorm trains only on inputs with the dtype of its statistics."""
    index, inference = getattr(norm, "ema_state_index", None), options.get("inference")
    if index is None or (norm.inference if inference is None else inference):
        return original(norm, x, state, **options)
    if (dtype := state.get(index)[0].dtype).itemsize <= x.dtype.itemsize:
        return original(norm, x, state, **options)
    y, state = original(norm, x.astype(dtype), state, **options)
    return y.astype(x.dtype), state
