"""Which workers arrive at a server in a step, in which order, and how stale their gradients are.

All of this follows from the clock, which every worker computes identically, so it needs no messages.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.algorithms.asynchronous.parameter_server import Turn
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock, Tick, Times


class Book(NamedTuple):
    """The record of all arrivals so far.

    Attributes:
      times: the times of the clock.
      version: int32 (), the number of pushes that the server has applied.
      pulled: int32 [W], the server version of each worker's copy.
      staleness: int32 [4 W], a histogram: the number of pushes whose copy was 0, 1, ... versions old; the
        last entry counts all that were older.
      stale: uint32 [2], the sum of the staleness of all pushes as a 64-bit integer, low word first. A float32
        would stop counting at 2**24.
    """

    times: Times
    version: jax.Array
    pulled: jax.Array
    staleness: jax.Array
    stale: jax.Array


def check_size(clock: Clock) -> None:
    """Rejects a clock for another number of workers. Called while the step is traced."""
    workers = worker.count()
    if clock.size != workers:
        raise Refused(
            f"the clock is for {clock.size} workers and the run has {workers}; pass a clock of size "
            f"{workers}, or workers={clock.size} to jd.execute"
        )


def init_record(clock: Clock) -> Book:
    """The arrival record before the first arrival."""
    check_size(clock)
    workers = clock.size
    pulled = jnp.zeros(workers, jnp.int32)
    histogram = jnp.zeros(4 * workers, jnp.int32)
    return Book(clock.start(), jnp.int32(0), pulled, histogram, jnp.zeros(2, jnp.uint32))


def arrives(clock: Clock, times: Times, *, bound: int | None = None) -> jax.Array:
    """Whether this worker arrives in the next tick."""
    tick, _ = clock.tick(times, bound=bound, alive=worker.alive())
    return tick.active[worker.index()]


def resize_record(clock: Clock, old: Book, fresh: Book) -> Book:
    """The record after the number of workers has changed: time continues, versions and counts are reset."""
    return fresh._replace(times=clock.afresh(old.times))


def record_arrivals(
    record: Book, tick: Tick, times: Times, *, pushes: jax.Array, pull_at: jax.Array
) -> tuple[Turn, Book]:
    """The server's work in this step, and the record after it.

    Args:
      record: the record before the step.
      tick: which workers arrive, and in which order.
      times: the times of the clock after the step.
      pushes: bool [W], which workers push if they arrive.
      pull_at: int32 [W], as in `Turn`.
    """
    workers = len(tick.rank)
    pushes = pushes & tick.active

    # Entry (j, k) tells whether worker k pushes before worker j arrives, or before it pulls.
    precedes_arrival = pushes[None] & (tick.rank[None] < tick.rank[:, None])
    pushes_before_arrival = precedes_arrival.sum(1, dtype=jnp.int32)
    precedes_pull = pushes[None] & (tick.rank[None] <= pull_at[:, None])
    pushes_before_pull = precedes_pull.sum(1, dtype=jnp.int32)

    staleness = record.version + pushes_before_arrival - record.pulled
    record = record_staleness(record, staleness, pushes)
    record = record._replace(
        times=times,
        version=record.version + pushes.sum(dtype=jnp.int32),
        pulled=jnp.where(pull_at < workers, record.version + pushes_before_pull, record.pulled),
    )

    order = jnp.argsort(tick.rank).astype(jnp.int32)
    return Turn(order, tick.active.sum(dtype=jnp.int32), pushes, pull_at), record


def record_staleness(record: Book, staleness: jax.Array, pushes: jax.Array) -> Book:
    """The record with the staleness, int32 [W], of the workers that push."""
    bins = jnp.minimum(staleness, len(record.staleness) - 1)
    histogram = record.staleness.at[bins].add(pushes.astype(jnp.int32))
    increment = jnp.where(pushes, staleness, 0).sum().astype(jnp.uint32)
    return record._replace(staleness=histogram, stale=_add_uint64(record.stale, increment))


def report(record: Book, pushes: jax.Array | None = None) -> dict[str, Any]:
    """The metrics of the run so far. Pass the number of `pushes` if it differs from the server version."""
    low, high = record.stale.astype(jnp.float32)
    if pushes is None:
        pushes = record.version
    count = jnp.maximum(pushes, 1).astype(jnp.float32)
    return {
        "simulated_seconds": record.times.now,
        "server_version": record.version,
        "staleness": record.staleness,
        "mean_staleness": (low + high * 2.0**32) / count,
    }


def _add_uint64(total: jax.Array, increment: jax.Array) -> jax.Array:
    low = total[0] + increment
    return jnp.stack([low, total[1] + (low < increment).astype(jnp.uint32)])
