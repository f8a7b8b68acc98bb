"""Measures the time of one worker's gradient on this machine."""

import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jaxdist.type_aliases import Params


def gradient_seconds(
    loss_fn: Callable[..., Any], params: Params, examples: Any, *, seconds: float = 2.0
) -> float:
    """The median time of one worker's gradient on JAX's default device, without compiling.

    Args:
      loss_fn: `(params, batch, key) -> (loss, aux)`.
      params: arrays.
      examples: one worker's batch.
      seconds: how long to measure; there are at least three gradients.

    Example:
      >>> import jax.numpy as jnp
      >>> 0 < gradient_seconds(lambda x, batch, key: (x * batch, {}), jnp.ones(()), 2.0, seconds=0.01) < 1
      True
    """
    gradient = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))
    params, examples, key = jax.device_put((params, examples, jax.random.key(0)))
    jax.block_until_ready(gradient(params, examples, key))
    times, end = [], time.perf_counter() + seconds
    while len(times) < 3 or time.perf_counter() < end:
        began = time.perf_counter()
        jax.block_until_ready(gradient(params, examples, key))
        times.append(time.perf_counter() - began)
    return float(np.median(times))
