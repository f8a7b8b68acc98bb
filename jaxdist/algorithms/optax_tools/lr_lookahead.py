"""Detects a learning rate that is about to rise while a momentum still remembers the current step."""

import math

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.type_aliases import Schedule

# A step whose weight in the momentum has decayed below this is ignored.
FORGOTTEN = 1e-8


def can_divide_by_rate(
    learning_rate: float | Schedule,
    step: jax.Array,
    *,
    momentum: float,
    max_rise: float,
    every: int = 1,
) -> jax.Array:
    """Whether a model delta divided by the learning rate of this step may be added to a momentum.

    The momentum is later multiplied by the learning rates of the following steps. If a schedule restarts,
    they are millions of times larger than the one before. The quotient, whose numerator has the rounding
    errors of the parameters, would then be multiplied by that factor.

    Args:
      learning_rate: a number, or a schedule.
      step: the step whose learning rate is the divisor.
      momentum: the decay of the momentum from one model delta to the next.
      max_rise: the largest factor between the two learning rates, the later one weighted by what the
        momentum still remembers.
      every: steps from one model delta to the next.

    Returns:
      bool (); false also if the learning rate is 0.

    >>> restarts = lambda step: jnp.where(step % 10 == 9, 1e-6, 0.1)
    >>> [bool(can_divide_by_rate(restarts, jnp.int32(t), momentum=0.5, max_rise=100.0)) for t in (0, 8, 9)]
    [True, True, False]
    """
    if not callable(learning_rate):
        return jnp.asarray(learning_rate) > 0

    horizon = 1
    if momentum > 0:
        horizon += math.ceil(math.log(FORGOTTEN) / math.log(momentum))
    steps = step + every * jnp.arange(horizon, dtype=step.dtype)
    rates = jax.vmap(lambda step: jnp.asarray(learning_rate(step), float))(steps)
    weights = jnp.asarray(momentum ** np.arange(horizon), rates.dtype)
    return (rates[0] > 0) & ((weights * rates).max() <= max_rise * rates[0])
