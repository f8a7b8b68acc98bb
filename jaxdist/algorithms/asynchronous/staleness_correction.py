"""Staleness corrections: lower weights, fewer local steps for slow workers, and delayed Nesterov momentum.

Xie, Koyejo, Gupta, Asynchronous Federated Optimization, 2019. arXiv:1903.03934
Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024. arXiv:2401.09135
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.algorithms.asynchronous.stale_workers import check_clock
from jaxdist.simulation.clock import Clock
from jaxdist.simulation.load_balance import mean_seconds
from jaxdist.utils.arguments import check_fraction, check_number, check_period

# A tolerance for float32 durations, without which a third of 30 steps would be rounded down to 9.
ROUNDING = 1e-6


def polynomial(exponent: float) -> Callable[[Any], Any]:
    """The weight (1 + staleness)^-exponent, for `jd.asynchronous_local`; the paper's exponent is 0.5.

    >>> polynomial(0.5)(3)
    0.5
    """
    check_number("exponent", exponent, write="jd.polynomial(0.5)")
    return lambda staleness: (1.0 + staleness) ** -exponent


def steps_by_speed(local_steps: int, clock: Clock) -> list[int]:
    """Local steps for each worker, so that all send updates about equally often; for `jd.asynchronous_local`.

    With v_i the mean steps per second of worker i,

        H_i = max(1, floor(H v_i / max_j v_j))

    Args:
      local_steps: H, the local steps of the fastest worker.
      clock: how long each worker's steps take.

    Example:
      >>> import jaxdist as jd
      >>> steps_by_speed(30, jd.clock.speeds([3.0, 1.0, 0.01]))
      [30, 10, 1]
    """
    local_steps = check_period("local_steps", local_steps)
    check_clock("steps_by_speed", clock)
    speeds = 1 / mean_seconds(clock).astype(np.float64)
    steps = np.floor(local_steps * speeds / (speeds.max() or 1) * (1 + ROUNDING))
    return np.clip(steps, 1, local_steps).astype(int).tolist()


class DelayedNesterovState(NamedTuple):
    """The state of `delayed_nesterov`.

    Attributes:
      gathered: int32 (), the number of updates in `total`.
      total: S, their sum.
      momentum: m.
    """

    gathered: jax.Array
    total: optax.Updates
    momentum: optax.Updates


def delayed_nesterov(
    learning_rate: float, momentum: float, every: int = 1
) -> optax.GradientTransformation:
    """Nesterov momentum for an outer optimizer that gets updates one by one; it moves once in `every`.

    With a the learning rate, b the momentum, N = `every` and d an update,

        z <- z - a d / N;   S <- S + d                      at each update
        m <- b m + S / N;   z <- z - a b m;   S <- 0        at each N-th also

    A momentum that moved at each update would be N times too fast, which is what spoils asynchronous DiLoCo.
    With N = 1 it is `optax.sgd(a, b, nesterov=True)`. Unlike a buffer of N, every update reaches the workers
    at once. Algorithm 3 of arXiv:2401.09135, with c = 0.

    Args:
      learning_rate: a above; the value for `jd.diloco` is a good start.
      momentum: b, at least 0 and below 1.
      every: N, usually the number of workers.

    Example:
      >>> optimizer, z = delayed_nesterov(1.0, 0.9, every=3), jnp.zeros(())
      >>> state = optimizer.init(z)
      >>> for _ in range(3):
      ...     update, state = optimizer.update(jnp.ones(()), state)
      ...     print(f"{(z := z + update):.3f}")
      -0.333
      -0.667
      -1.900
    """
    check_number("learning_rate", learning_rate, write="jd.delayed_nesterov(0.7, 0.9, every=4)")
    check_fraction("momentum", momentum)
    every = check_period("every", every)

    def init(params: optax.Params) -> DelayedNesterovState:
        zeros = optax.tree.zeros_like
        return DelayedNesterovState(jnp.int32(0), zeros(params), zeros(params))

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, DelayedNesterovState]:
        is_due = state.gathered + 1 == every

        def update_momentum(m: jax.Array, S: jax.Array) -> jax.Array:
            return jnp.where(is_due, momentum * m + S / every, m)

        def compute_update(d: jax.Array, m: jax.Array) -> jax.Array:
            return -learning_rate * (d / every + jnp.where(is_due, momentum * m, 0))

        S = jax.tree.map(jnp.add, state.total, updates)
        m = jax.tree.map(update_momentum, state.momentum, S)
        updates = jax.tree.map(compute_update, updates, m)
        S = jax.tree.map(lambda S: jnp.where(is_due, 0, S), S)
        return updates, DelayedNesterovState((state.gathered + 1) % every, S, m)

    return optax.GradientTransformation(init, update)
