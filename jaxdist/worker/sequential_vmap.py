"""Computes the workers of a device one after the other, where results must be reproducible.

XLA rounds matrix products differently if it computes those of several workers at once, and rounds sums
differently if it fuses them with neighboring operations. Where results must have the same bits on any layout
of the workers, the workers of a device are computed one after the other. A loop whose length XLA does not
know has the same body for any number of workers, even for one.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import custom_vmap

from jaxdist.jaxprs import jaxpr_as_fun
from jaxdist.type_aliases import PyTree
from jaxdist.worker import devices
from jaxdist.worker.scope import current


def isolate(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Wraps a function of one worker that does not communicate, so that its bits do not depend on the layout.

    With `reproducible` it has no derivative. All arrays that differ between workers have to be arguments.
    """

    def call(*args: PyTree) -> PyTree:
        if current().reproducible:
            return _call_sequentially(function, args)
        if devices.is_typed():
            return devices.call_untyped(function, args)
        return function(*args)

    return call


def _call_sequentially(function: Callable[..., PyTree], args: PyTree) -> PyTree:
    """The function of each worker of this device, one after the other."""
    program, result = jax.make_jaxpr(function, return_shape=True)(*args)
    run = jaxpr_as_fun(program)

    @custom_vmap
    def alone(_me: jax.Array, *leaves: jax.Array) -> list[jax.Array]:
        return run(*leaves)  # only determines shapes

    @alone.def_vmap
    def _(_lanes: int, is_batched: list[bool], workers: jax.Array, *leaves: jax.Array) -> Any:
        results = _loop_over_lanes(run, workers, leaves, is_batched[1:])
        return results, [True] * len(results)

    outputs = alone(current().me, *jax.tree.leaves(args))
    return jax.tree.unflatten(jax.tree.structure(result), outputs)


def _loop_over_lanes(
    function: Callable[..., list[jax.Array]],
    workers: jax.Array,
    leaves: tuple[jax.Array, ...],
    is_stacked: list[bool],
) -> list[jax.Array]:
    """The stacked results of a loop over the workers of a device; unstacked arguments are shared by all."""
    # Random keys pass through the loop as their raw data.
    arrays = [_unwrap_key(x) for x in leaves]
    input_impls = [_key_impl(x) for x in leaves]
    output_impls = []  # Tracing `call_worker` records these.

    def call_worker(i: Any, *arrays: jax.Array) -> list[jax.Array]:
        row = [
            lax.dynamic_index_in_dim(x, i, keepdims=False) if stacked else x
            for x, stacked in zip(arrays, is_stacked, strict=True)
        ]
        row = lax.optimization_barrier(row)
        results = function(*map(_wrap_key, row, input_impls, strict=True))
        output_impls[:] = [_key_impl(x) for x in results]
        return lax.optimization_barrier([_unwrap_key(x) for x in results])

    def body(i: Any, results: list[jax.Array]) -> list[jax.Array]:
        return [
            lax.dynamic_update_index_in_dim(stack, x, i, 0)
            for stack, x in zip(results, call_worker(i, *arrays), strict=True)
        ]

    shapes = jax.eval_shape(call_worker, 0, *arrays)
    zeros = [jnp.zeros((len(workers), *x.shape), x.dtype) for x in shapes]
    # No index is negative, which XLA does not know.
    length = jnp.where(workers[0] >= 0, len(workers), 0)
    results = lax.fori_loop(0, length, body, zeros)
    return list(map(_wrap_key, results, output_impls, strict=True))


def _key_impl(x: jax.Array) -> Any:
    """The PRNG implementation of an array of keys; None for other arrays."""
    return jax.random.key_impl(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else None


def _unwrap_key(x: jax.Array) -> jax.Array:
    return x if _key_impl(x) is None else jax.random.key_data(x)


def _wrap_key(data: jax.Array, impl: Any) -> jax.Array:
    return data if impl is None else jax.random.wrap_key_data(data, impl=impl)
