"""Optax schedules that scale a learning rate with the number of workers, after a warm-up."""

import math
from collections.abc import Callable
from typing import Any

import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.type_aliases import Schedule
from jaxdist.utils.arguments import check_learning_rate, is_count

__all__ = ["linear", "square_root"]


def linear(learning_rate: float | Schedule, workers: int, *, warmup_steps: int) -> Schedule:
    """The linear scaling rule: W times the learning rate of one worker, after a linear warm-up.

    W workers average W times as many examples per step. While their gradients are mostly noise, the step may
    be W times as long. The rule fails for batches beyond the gradient noise scale (`jd.noise_scale`).

    Args:
      learning_rate: the learning rate for one worker: a number, or an optax schedule, which is scaled as a
        whole.
      workers: the number of workers, W.
      warmup_steps: the steps in which the factor grows from 1 to W; 0: no warm-up.

    Returns:
      An optax schedule.

    Raises:
      Refused: the number of workers is not positive, or the number of steps is negative.

    Example:
      >>> rate = linear(0.1, 8, warmup_steps=100)
      >>> [round(float(rate(step)), 3) for step in (0, 50, 100, 5000)]
      [0.1, 0.45, 0.8, 0.8]

    References:
      Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour, 2017.
      arXiv:1706.02677
    """
    return _scaled("linear", learning_rate, workers, warmup_steps, lambda count: count)


def square_root(learning_rate: float | Schedule, workers: int, *, warmup_steps: int) -> Schedule:
    """The square-root scaling rule: sqrt(W) times the learning rate of one worker, after a linear warm-up.

    It preserves the covariance of the updates, and suits optimizers that divide by the size of the gradient,
    such as Adam and LAMB.

    Args:
      learning_rate: the learning rate for one worker: a number, or an optax schedule, which is scaled as a
        whole.
      workers: the number of workers, W.
      warmup_steps: the steps in which the factor grows from 1 to sqrt(W); 0: no warm-up.

    Returns:
      An optax schedule.

    Raises:
      Refused: the number of workers is not positive, or the number of steps is negative.

    Example:
      >>> rate = square_root(0.1, 16, warmup_steps=100)
      >>> [round(float(rate(step)), 3) for step in (0, 50, 100, 5000)]
      [0.1, 0.25, 0.4, 0.4]

    References:
      Krizhevsky, One Weird Trick for Parallelizing Convolutional Neural Networks, 2014.
      arXiv:1404.5997
      You et al., Large Batch Optimization for Deep Learning, ICLR 2020. arXiv:1904.00962
    """
    return _scaled("square_root", learning_rate, workers, warmup_steps, math.sqrt)


def _scaled(
    name: str,
    learning_rate: float | Schedule,
    workers: int,
    warmup_steps: int,
    factor: Callable[[int], float],
) -> Schedule:
    check_learning_rate(
        learning_rate, example=f"jd.learning_rates.{name}(0.1, 8, warmup_steps=100)"
    )
    for label, value, least in (("workers", workers, 1), ("warmup_steps", warmup_steps, 0)):
        if not is_count(value, least=least):
            raise Refused(
                f"jd.learning_rates.{name} was given {label}={value!r}, expected an integer of at least "
                f"{least}; write for example jd.learning_rates.{name}(0.1, 8, warmup_steps=100)"
            )

    top = factor(int(workers))
    warmup_steps = int(warmup_steps)

    def rate(step: Any) -> Any:
        base = learning_rate(step) if callable(learning_rate) else learning_rate
        progress = 1.0
        if warmup_steps:
            progress = jnp.minimum(jnp.asarray(step, float) / warmup_steps, 1.0)
        return base * (1.0 + (top - 1.0) * progress)

    return rate
