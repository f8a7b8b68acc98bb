"""The decay of an EMA, which is a number or a schedule."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

Decay = float | Callable[[jax.Array], Any]


def spread_decay(decay: Decay, steps: int) -> Decay:
    """The decay of each step, if `decay` applies once in so many steps, and a schedule counts these periods.

    >>> spread_decay(0.25, 2), float(spread_decay(lambda count: 0.25**count, 2)(3))
    (0.5, 0.5)
    """
    if not callable(decay):
        return decay ** (1 / steps)
    return lambda step: read_decay(decay, step // steps) ** (1 / steps)


def read_decay(decay: Decay, step: Any) -> Any:
    """The decay of the step that begins at `step`."""
    return jnp.clip(jnp.asarray(decay(step), jnp.float32), 0, 1) if callable(decay) else decay


def read_last_decay(decay: Decay, step: jax.Array) -> Any:
    """The decay of the step that has ended at `step`."""
    return read_decay(decay, jnp.maximum(step - 1, 0)) if callable(decay) else decay


def scale(factor: Any, x: jax.Array) -> jax.Array:
    """Multiplies an array by a number that was computed from a decay, in the dtype of the array."""
    return (factor.astype(x.dtype) if isinstance(factor, jax.Array) else factor) * x


def multiply_decays(decay: Decay, start: jax.Array, steps: jax.Array, dtype: Any) -> jax.Array:
    """The product of the decays of some steps, of which the first begins at `start`.

    >>> float(multiply_decays(lambda step: step / 4, jnp.int32(1), jnp.int32(2), jnp.float32))
    0.125
    """
    if not callable(decay):
        return decay ** steps.astype(dtype)

    def multiply(i: jax.Array, product: jax.Array) -> jax.Array:
        return product * read_decay(decay, start + i)

    return lax.fori_loop(0, steps, multiply, jnp.ones_like(steps, jnp.float32)).astype(dtype)


def describe_decay(decay: Decay | None) -> Any:
    """A number as it is, and some values of a schedule, by which sites compare it."""
    if not callable(decay):
        return decay
    steps = [0, *(10**power for power in range(8))]
    return [round(float(read_decay(decay, jnp.int32(step))), 5) for step in steps]
