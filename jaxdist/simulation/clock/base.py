"""`Clock`: a discrete-event simulation of when each worker finishes its gradients."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused

Seconds = Callable[[jax.Array, jax.Array], jax.Array]


class Times(NamedTuple):
    """The state of the simulation, which all workers share.

    Attributes:
      now: shape (), the time of the latest arrival in simulated seconds.
      left: [W], seconds from `now` until worker i delivers its current gradient or, if it is held back, its
        next one. Relative to `now`, so that it stays exact in long runs.
      counts: int32 [W], number of gradients that worker i has delivered.
      rest: shape (), the rounding error of `now`, for compensated summation.
    """

    now: jax.Array
    left: jax.Array
    counts: jax.Array
    rest: jax.Array


class Tick(NamedTuple):
    """The gradients that arrive in one tick.

    Attributes:
      active: bool [W], which workers deliver a gradient; each delivers at most one.
      rank: int32 [W], the order of the arrivals: 0, 1, ...; W for workers that do not deliver.
      at: [W], the time of the arrival in simulated seconds; 0 for workers that do not deliver.
      begins: int32 [W], the rank of the arrival after which a worker begins its next gradient. This
        determines the parameters that the worker sees. It is the worker's own `rank`, unless a bound holds
        the worker back; W for workers that begin no gradient in this tick.
    """

    active: jax.Array
    rank: jax.Array
    at: jax.Array
    begins: jax.Array


@dataclass(frozen=True, eq=False, repr=False)
class Clock:
    """The compute times of all workers, and the discrete-event simulation based on them.

    All methods are pure functions of `[W]` vectors. Every worker computes the same result without
    communication, so `Times` belongs in `State.shared`.

    Attributes:
      size: number of workers, W.
      name: the call that made the clock.
      seconds: `seconds(count, start)` -> [W]: the duration of gradient number `count[i]` (from 0) of worker i
        if it begins at `start[i]` simulated seconds. Positive; infinite if it is never delivered.

    Example:
      >>> import jaxdist as jd
      >>> clock = jd.clock.speeds([1.0, 2.0])  # gradients a second
      >>> tick, times = clock.tick(clock.start())
      >>> tick.active.tolist(), times.now.item()
      ([False, True], 0.5)
      >>> tick, times = clock.tick(times)
      >>> tick.rank.tolist(), times.now.item()
      ([0, 1], 1.0)
    """

    size: int
    name: str
    seconds: Seconds

    def __repr__(self) -> str:
        return self.name

    def start(self) -> Times:
        """The initial state: every worker begins its first gradient at 0 seconds."""
        zero = jnp.zeros((), jnp.result_type(float))
        count = jnp.zeros(self.size, jnp.int32)
        return Times(zero, self.seconds(count, jnp.zeros(self.size, zero.dtype)), count, zero)

    def afresh(self, times: Times) -> Times:
        """An initial state that continues the time of another simulation."""
        count = jnp.zeros(self.size, jnp.int32)
        now = jnp.asarray(times.now)
        left = self.seconds(count, jnp.broadcast_to(now, (self.size,)))
        return Times(now, left, count, jnp.asarray(times.rest))

    def tick(
        self,
        times: Times,
        *,
        bound: int | jax.Array | None = None,
        alive: jax.Array | None = None,
        until: jax.Array | None = None,
    ) -> tuple[Tick, Times]:
        """Advances the simulation until a worker would deliver for the second time.

        Let f_i be the time at which worker i delivers, and d_i the duration of its next gradient. All workers
        with f_i < min_j (f_j + d_j) deliver, ordered by (f_i, i). So at least one worker delivers, and none
        delivers twice. The arrivals of all ticks in sequence are exactly those of the discrete-event
        simulation; times are not rounded to a grid.

        With a `bound`, a worker that has delivered c gradients begins the next one only after all workers
        have delivered at least c - bound. The slowest workers are never held back, so their next update is
        known, and with it the time at which the waiting workers begin.

        Args:
          times: the state of the simulation.
          bound: number of gradients by which a worker may lead the slowest one; 0: no worker begins before
            all have delivered. None means no worker waits.
          alive: bool [W], which workers are present. None means all. Time stands still for workers that
            have dropped out, and the others do not wait for them. With a bound, a returning worker counts as
            one of the slowest.
          until: seconds from `times.now`; later arrivals are left to the next tick.

        Returns:
          The arrivals, and the next state. If all workers have stopped forever, none delivers and time stands
          still.
        """
        now, kept, count, rest = times
        never = jnp.zeros(self.size, bool)
        present = ~never if alive is None else alive
        left = jnp.where(present, kept, jnp.inf)
        lead = count - _least(count, present)
        slowest = (lead == 0) & present
        waits = never if bound is None else (lead > bound) & present  # waits to begin its gradient
        held = never if bound is None else lead + 1 > bound  # will wait after its next delivery
        release = jnp.where(slowest, left, -jnp.inf).max()
        begin = jnp.where(held, jnp.maximum(left, release), left)
        after = begin + duration(self, count + 1, now + begin)
        # A gradient that begins in this tick is delivered in a later one.
        end = jnp.where(waits, left, after).min()
        first = jnp.where(waits, jnp.inf, left).min()
        active = (left < end) | ((left == first) & ~waits & jnp.isfinite(left))
        if until is not None:
            active &= left <= until
        # Workers that deliver come first in this order, so their places are their ranks.
        place = jnp.argsort(jnp.argsort(left, stable=True), stable=True).astype(jnp.int32)
        rank = jnp.where(active, place, self.size)
        released = jnp.where(slowest, rank, 0).max()  # W unless all of the slowest deliver
        begins = jnp.where(waits, released, rank)
        begins = jnp.where(held & active, jnp.maximum(rank, released), begins)
        at = jnp.where(active, now + (left + rest), 0.0)
        passed = jnp.where(active, left, 0.0).max()
        left = jnp.where(present, jnp.where(active, after, left) - passed, kept)
        now, rest = later(now, passed, rest)
        count = count + active.astype(jnp.int32)
        if alive is not None and bound is not None:
            count = jnp.where(present, count, jnp.maximum(count, _least(count, present)))
        return Tick(active, rank, at, begins), Times(now, left, count, rest)


def _least(count: jax.Array, present: jax.Array) -> jax.Array:
    """The smallest count among present workers; among all workers if none is present."""
    return jnp.where(present | ~present.any(), count, jnp.iinfo(count.dtype).max).min()


def duration(clock: Clock, count: jax.Array, start: jax.Array) -> jax.Array:
    """`clock.seconds`, but infinite for workers that have stopped, whose start is infinite."""
    return jnp.where(jnp.isfinite(start), clock.seconds(count, start), jnp.inf)


def later(now: jax.Array, passed: jax.Array, rest: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Kahan summation: now + passed, and the rounding error, to be passed as `rest` next time.

    In float32 a plain sum is off by one percent after 100 000 steps of 0.1 s.
    """
    step = passed + rest
    total = now + step
    return total, jnp.where(jnp.isfinite(total), step - (total - now), 0.0)


def check_seconds(name: str, value: Any, *, write: str) -> None:
    """Rejects values that are not finite and positive."""
    try:
        wrong = [
            x for x in np.ravel(np.asarray(value, np.float64)).tolist() if not 0 < x < math.inf
        ]
    except TypeError, ValueError:
        wrong = [value]
    if wrong:
        raise Refused(
            f"{name} holds {wrong[0]!r}: expected finite numbers above 0; write for example {write}"
        )
