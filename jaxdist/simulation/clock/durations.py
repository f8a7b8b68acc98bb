"""Clocks with constant, per-worker or random durations, and with stragglers."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.simulation.clock.base import Clock, check_seconds
from jaxdist.utils import keys
from jaxdist.utils.arguments import check_count, is_count


def constant(workers: int, *, seconds: float = 1.0) -> Clock:
    """All gradients of all workers take the same time.

    Args:
      workers: number of workers.
      seconds: duration of every gradient.

    Example:
      >>> clock = constant(4)
      >>> tick, times = clock.tick(clock.start())
      >>> tick.rank.tolist(), times.now.item()
      ([0, 1, 2, 3], 1.0)
    """
    workers = check_count("workers", workers)
    check_seconds("seconds", seconds, write="seconds=1.0")
    return _fixed(f"constant({workers}, seconds={seconds})", np.full(workers, float(seconds)))


def speeds(gradients_per_second: Sequence[float]) -> Clock:
    """Every worker has its own constant speed, as on hardware of several generations.

    Gradients that finish at the same time are delivered in the order of their workers. This holds only if the
    durations are exact in floating point, as for the speeds 1, 2 and 4. For 1 and 3, rounding may change the
    order.

    Args:
      gradients_per_second: the speed of each worker, above 0.

    Example:
      >>> speeds([1.0, 1.0, 0.25])
      speeds([1.0, 1.0, 0.25])
    """
    given = np.asarray(gradients_per_second, np.float64)
    if given.ndim != 1 or not given.size:
        raise Refused(
            f"speeds has shape {given.shape}: expected one speed for each worker; "
            "write jd.clock.speeds([1.0, 0.5])"
        )
    check_seconds("gradients_per_second", given, write="speeds([1.0, 0.5])")
    return _fixed(f"speeds({given.tolist()})", 1 / given)


def lognormal(workers: int, *, mean_seconds: float = 1.0, sigma: float, seed: int) -> Clock:
    """Every gradient takes mean_seconds exp(sigma z - sigma^2 / 2), with z standard normal.

    z is drawn for every worker and gradient, from (seed, worker, count).

    Args:
      workers: number of workers.
      mean_seconds: the expected duration.
      sigma: the standard deviation of the logarithm.
      seed: seed of the draws.

    Example:
      >>> clock = lognormal(4, mean_seconds=2.0, sigma=0.5, seed=0)
      >>> tick, times = clock.tick(clock.start())
      >>> bool(times.now > 0)
      True
    """
    workers = check_count("workers", workers)
    check_seconds("mean_seconds", mean_seconds, write="mean_seconds=1.0")
    check_seconds("sigma", sigma, write="sigma=0.5")
    seed = keys.check_seed(seed)

    def seconds(count: jax.Array, start: jax.Array) -> jax.Array:
        z = _draw(jax.random.normal, seed, count, start.dtype)
        return mean_seconds * jnp.exp(sigma * z - sigma**2 / 2)

    name = f"lognormal({workers}, mean_seconds={mean_seconds}, sigma={sigma}, seed={seed})"
    return Clock(workers, name, seconds)


def exponential_tail(
    workers: int, *, least_seconds: float = 1.0, tail_seconds: float, seed: int
) -> Clock:
    """Every gradient takes least_seconds + tail_seconds e, with e exponential with mean 1.

    The classic model of stragglers: the slowest of W workers is late by about tail_seconds log W.

    Args:
      workers: number of workers.
      least_seconds: the minimum duration.
      tail_seconds: the mean of the additional time.
      seed: seed of the draws, which are made from (seed, worker, count).

    Example:
      >>> clock = exponential_tail(4, least_seconds=1.0, tail_seconds=0.5, seed=0)
      >>> bool(clock.start().left.min() > 1.0)
      True
    """
    workers = check_count("workers", workers)
    check_seconds("least_seconds", least_seconds, write="least_seconds=1.0")
    check_seconds("tail_seconds", tail_seconds, write="tail_seconds=0.5")
    seed = keys.check_seed(seed)

    def seconds(count: jax.Array, start: jax.Array) -> jax.Array:
        return least_seconds + tail_seconds * _draw(
            jax.random.exponential, seed, count, start.dtype
        )

    name = (
        f"exponential_tail({workers}, least_seconds={least_seconds}, "
        f"tail_seconds={tail_seconds}, seed={seed})"
    )
    return Clock(workers, name, seconds)


def periodic_straggler(workers: int, *, seconds: float = 1.0, factor: float, every: int) -> Clock:
    """The workers take turns at being slow.

    Gradient number c of worker i takes factor x seconds if c = i modulo `every`, else `seconds`.

    Args:
      workers: number of workers.
      seconds: duration of an ordinary gradient.
      factor: factor by which a slow gradient takes longer.
      every: number of gradients of a worker from one slow gradient to the next.

    Example:
      >>> periodic_straggler(4, factor=10.0, every=4).start().left.tolist()
      [10.0, 1.0, 1.0, 1.0]
    """
    workers = check_count("workers", workers)
    check_seconds("seconds", seconds, write="seconds=1.0")
    check_seconds("factor", factor, write="factor=10.0")
    if not is_count(every):
        raise Refused(f"every={every!r} is not a number of gradients; write for example every=8")
    every = int(every)

    def duration(count: jax.Array, start: jax.Array) -> jax.Array:
        slow = count % every == jnp.arange(workers, dtype=jnp.int32) % every
        return jnp.where(slow, factor * seconds, seconds).astype(start.dtype)

    name = f"periodic_straggler({workers}, seconds={seconds}, factor={factor}, every={every})"
    return Clock(workers, name, duration)


def _fixed(name: str, seconds: np.ndarray) -> Clock:
    """Every gradient of worker i takes seconds[i]."""
    return Clock(len(seconds), name, lambda count, start: jnp.asarray(seconds, start.dtype))


def _draw(sample: Callable[..., jax.Array], seed: int, count: jax.Array, dtype: Any) -> jax.Array:
    """One sample for each worker, a pure function of (seed, worker, count)."""
    key = keys.key(seed)

    def drawn(worker: jax.Array, count: jax.Array) -> jax.Array:
        return sample(jax.random.fold_in(jax.random.fold_in(key, worker), count), dtype=dtype)

    return jax.vmap(drawn)(jnp.arange(len(count), dtype=jnp.int32), count)
