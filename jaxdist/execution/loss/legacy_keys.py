"""Gives each worker its own random numbers from a `jax.random.PRNGKey` that the loss carries.

Such a key is an array of integers, so the state cannot tell it from a counter. The step flips some bits
before the loss, and flips them back afterwards. Workers then also differ after a resize, and in stored runs.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import keys, worker
from jaxdist.execution.loss import input_uses
from jaxdist.execution.loss.model_calls import Inputs, Weights


def masks(loss: Callable[..., Any], weights: Weights, inputs: Inputs) -> dict[int, jax.Array]:
    """The bits that this worker flips in each such key, by its index in the model; worker 0 flips none."""
    assert inputs.layout is not None, "only a split model has mutable arrays"
    with worker.forbid_communication():
        program = jax.make_jaxpr(lambda *x: loss(*x))(weights, inputs, keys.key(0))
    arrays, me = inputs.layout.mutable.arrays(inputs.mutable), worker.global_index()
    key = jax.random.fold_in(keys.key(0), me)
    return {
        i: jnp.where(me == 0, 0, jax.random.bits(key, arrays[i].shape, jnp.uint32))
        for i, is_certain in input_uses.legacy_keys(program, weights, inputs).items()
        if is_certain
    }


def flipped(arrays: Mapping[int, Any], bits: Mapping[int, jax.Array]) -> dict[int, Any]:
    """The mutable arrays with the bits of `masks` flipped."""
    return {i: x ^ bits[i] if i in bits else x for i, x in arrays.items()}
