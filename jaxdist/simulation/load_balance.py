"""Load balancing: splits a batch over workers of different speeds, with static or dynamic shares.

Dean et al., Large Scale Distributed Deep Networks, NIPS 2012 (portions and backups in Sandblaster).
"""

import heapq
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock
from jaxdist.utils.arguments import is_count

SAMPLED = 32  # gradients per worker from which `balance` estimates its speed


class Portions(NamedTuple):
    """An assignment of the portions of a batch to workers.

    Attributes:
      worker: int [portions], the worker whose result counts.
      finished: float [portions], the simulated time of that result in seconds.
      copies: int [portions], the number of workers that started the portion; more than 1 with backups.
      seconds: simulated time of the whole batch.
      equal_seconds: the same if every worker gets an equal share in advance.
    """

    worker: np.ndarray
    finished: np.ndarray
    copies: np.ndarray
    seconds: float
    equal_seconds: float


def mean_seconds(clock: Clock) -> np.ndarray:
    """The mean duration of each worker's first gradients, `[workers]`."""
    seconds = _seconds(clock)
    counts = [np.full(clock.size, k) for k in range(SAMPLED)]
    return np.mean([seconds(k, np.zeros(clock.size)) for k in counts], axis=0)


def balance(clock: Clock, total: int) -> np.ndarray:
    """The number of examples per worker that minimizes the time of the slowest worker.

    A worker's time is proportional to its number of examples, at its mean speed by the clock.

    Args:
      clock: the speeds of the workers.
      total: number of examples of all workers together.

    Returns:
      int `[workers]`, which sums to `total`; very slow workers may get 0. Pass it to `jd.data.deal`.

    Raises:
      Refused: `total` is not a non-negative integer.

    Example:
      >>> import jaxdist as jd
      >>> jd.balance(jd.clock.speeds([4.0, 2.0, 1.0]), 16)
      array([10,  4,  2])
    """
    if not is_count(total, least=0):
        raise Refused(f"total={total!r} is not a number of examples; write for example total=512")
    total = int(total)
    pace = mean_seconds(clock)
    if not np.isfinite(pace).any():
        raise Refused(
            f"{clock} never delivers a gradient: expected a worker with finite times; write for example "
            f"jd.clock.constant({clock.size})"
        )
    # Round the fractional optimum down, then give each remaining example to the worker that finishes first.
    shares = np.floor(total / (pace * np.sum(1 / pace)) + 1e-9).astype(int)
    waiting = [(pace[i] * (shares[i] + 1), i) for i in range(clock.size)]
    heapq.heapify(waiting)
    for _ in range(total - shares.sum()):
        _, i = heapq.heappop(waiting)
        shares[i] += 1
        heapq.heappush(waiting, (pace[i] * (shares[i] + 1), i))
    return shares


def portions(clock: Clock, count: int, *, backups: bool = True) -> Portions:
    """Assigns the portions of a batch dynamically: a worker gets the next portion when it is free.

    Fast workers thus compute more portions. When all portions are assigned, a free worker gets a backup copy
    of an unfinished one: among those with the fewest copies, the one that started first. The first result of
    a portion counts, and the other workers stop computing it. The mean gradient does not depend on the
    assignment; use `worker` with `jd.data.deal` to distribute the examples.

    Args:
      clock: the speeds of the workers; a portion takes as long as one gradient.
      count: number of portions, many more than workers.
      backups: whether unfinished portions are assigned again.

    Returns:
      `Portions`.

    Raises:
      Refused: `count` is not a positive integer, or a portion would never be finished.

    Example:
      One worker of four is ten times slower than the others:

      >>> import jaxdist as jd
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 0.1])
      >>> shares = jd.portions(clock, 36)
      >>> shares.seconds, shares.equal_seconds, np.bincount(shares.worker).tolist()
      (12.0, 90.0, [12, 12, 11, 1])
      >>> jd.portions(clock, 36, backups=False).seconds
      20.0
    """
    if not is_count(count):
        raise Refused(f"count={count!r} is not a number of portions; write for example count=64")
    count = int(count)
    seconds = _seconds(clock)
    workers, nothing = clock.size, -1
    begun = np.zeros(workers, int)
    task, end = np.full(workers, nothing), np.full(workers, np.inf)
    worker, copies, finished = np.full(count, nothing), np.zeros(count, int), np.full(count, np.inf)
    first = np.full(count, np.inf)  # when the first copy of a portion started
    now = 0.0
    while np.isinf(finished).any():
        for i in np.flatnonzero(task == nothing):
            chosen = int((copies > 0).sum())  # portions start in order, so this is the next one
            if chosen == count:
                out = np.flatnonzero(np.isinf(finished)) if backups else []
                if not len(out):
                    continue
                chosen = min(out, key=lambda p: (copies[p], first[p], p))
            task[i], end[i] = chosen, now + seconds(begun, np.full(workers, now))[i]
            begun[i] += 1
            copies[chosen] += 1
            first[chosen] = min(first[chosen], now)
        now, i = end.min(), int(end.argmin())
        if np.isinf(now):
            raise Refused(
                f"{clock} never delivers {int(np.isinf(finished).sum())} of the {count} portions; "
                "write backups=True, or a clock in which a worker never stops"
            )
        worker[task[i]], finished[task[i]] = i, now
        free = task == task[i]
        task[free], end[free] = nothing, np.inf
    return Portions(worker, finished, copies, float(now), _equal_seconds(clock, count))


def _equal_seconds(clock: Clock, count: int) -> float:
    """The time of the slowest worker if every worker computes an equal share of the portions."""
    seconds = _seconds(clock)
    share = count // clock.size + (np.arange(clock.size) < count % clock.size)
    now = np.zeros(clock.size)
    for k in range(share.max()):
        lasting = seconds(np.full(clock.size, k), now)
        now = np.where(k < share, now + lasting, now)
    return float(now.max())


def _seconds(clock: Clock):
    """`clock.seconds` for NumPy arrays, compiled, in JAX's default precision."""
    compiled = jax.jit(clock.seconds)

    def of(count: np.ndarray, start: np.ndarray) -> np.ndarray:
        with jax.ensure_compile_time_eval():  # an algorithm may be built while a function is traced
            begin = jnp.asarray(start, jnp.result_type(float))
            return np.asarray(compiled(jnp.asarray(count, jnp.int32), begin), np.float64)

    return of
