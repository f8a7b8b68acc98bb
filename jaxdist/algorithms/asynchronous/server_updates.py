"""The events of `jd.asynchronous_local`: when updates arrive, when the server steps, and which workers wait.

All of this follows from the clock, which every worker computes identically, so it needs no messages.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.arrivals import Book, initial_record, record_staleness
from jaxdist.simulation.clock.base import Clock, Times, duration

# The number of ticks that are simulated ahead in one call, to find those in which an update arrives.
LOOKAHEAD_TICKS = 1024


class Settings(NamedTuple):
    """The arguments of `jd.asynchronous_local` on which the order of events depends."""

    clock: Clock
    local_steps: tuple[int, ...]
    buffer: int
    wait: bool
    grace: float


class Progress(NamedTuple):
    """The progress of all workers between two ticks.

    Attributes:
      book: the record of arrivals; its version is the number of outer steps.
      taken: int32 [W], the local steps since each worker began at the server's parameters.
      waits: bool [W], which workers have sent their update and wait for the outer step.
      awaited: bool [W], which workers will send their update within the grace period of a full buffer.
      buffered: int32 (), the number of updates since the last outer step.
    """

    book: Book
    taken: jax.Array
    waits: jax.Array
    awaited: jax.Array
    buffered: jax.Array


class Events(NamedTuple):
    """The events of one tick. The server takes one turn for each update, in order of arrival.

    Attributes:
      active: bool [W], which workers finish a local step.
      turn: int32 [W], the turn of each worker's update; W if it sends none.
      staleness: int32 [W], the staleness of each update.
      steps: bool [W], after which turns the server takes an outer step.
      begins: int32 [W], the turn after which each worker restarts from the server's parameters; W if it does
        not.
      turns: int32 (), the number of turns. If all present workers wait, there is one turn without an update.
    """

    active: jax.Array
    turn: jax.Array
    staleness: jax.Array
    steps: jax.Array
    begins: jax.Array
    turns: jax.Array


def start(clock: Clock) -> Progress:
    """The progress before the first tick, when all workers begin their local steps."""
    nobody = jnp.zeros(clock.size, bool)
    with worker.with_worker_count(clock.size):
        book = initial_record(clock)
    return Progress(book, nobody.astype(jnp.int32), nobody, nobody, jnp.int32(0))


def advance(
    settings: Settings, before: Progress, alive: jax.Array | None
) -> tuple[Events, Progress]:
    """Simulates the next tick, and returns its events and the progress after it.

    The tick of the clock is cut off at its last update, so that the simulated time of a model is exact. If
    workers wait, the tick ends at its first outer step, because the workers that restart then may soon send
    again. With a grace period it ends at its first update, because any update may be the last one before an
    outer step.

    Args:
      settings: the arguments that determine the order of events.
      before: the state before the tick.
      alive: bool [W], which workers are present; None: all.
    """
    clock, book, workers = settings.clock, before.book, settings.clock.size
    times, present = book.times, jnp.ones(workers, bool) if alive is None else alive
    runs = present & ~before.waits & jnp.isfinite(times.left)
    steps_left = jnp.asarray(settings.local_steps, jnp.int32) - before.taken
    whole, _ = clock.tick(times, alive=runs)
    turn = _turns_of(whole.active & (steps_left == 1), whole.rank)
    closes, awaited = _buffer_flushes(settings, before, turn, runs, steps_left)
    seconds = jnp.where(turn < workers, times.left, -jnp.inf)  # until each update arrives
    until = jnp.where((turn < workers).any(), seconds.max(), jnp.inf)
    if settings.wait:
        ends = turn < workers if settings.grace else _at(closes, turn)
        until = jnp.minimum(until, jnp.where(ends, seconds, jnp.inf).min())
    tick, times = clock.tick(times, alive=runs, until=until)
    delivers = tick.active & (turn < workers)
    turn, count = jnp.where(delivers, turn, workers), delivers.sum(dtype=jnp.int32)
    places = jnp.arange(workers, dtype=jnp.int32)
    closes &= places < jnp.maximum(count, 1)
    steps = closes & (before.buffered + count > 0)
    versions = book.version + jnp.cumsum(steps, dtype=jnp.int32)  # after each turn
    staleness = _at(versions - steps.astype(jnp.int32), turn) - book.pulled
    begins, waits = turn, before.waits
    if settings.wait:
        following = lax.cummin(jnp.where(closes, places, workers), reverse=True)
        waits = waits | delivers
        begins = jnp.where(waits & present, following[jnp.where(delivers, turn, 0)], workers)
        waits &= begins == workers
        times = _restart_times(clock, times, begins < workers)
    last = jnp.where(closes, places, -1).max()
    book = record_staleness(book, staleness, delivers)._replace(
        times=times,
        version=versions[-1],
        pulled=jnp.where(begins < workers, _at(versions, begins), book.pulled),
    )
    after = Progress(
        book,
        taken=jnp.where(delivers, 0, before.taken + tick.active.astype(jnp.int32)),
        waits=waits,
        awaited=awaited & ~delivers & (last < 0),
        buffered=jnp.where(last < 0, before.buffered + count, jnp.maximum(count - 1 - last, 0)),
    )
    return Events(tick.active, turn, staleness, steps, begins, jnp.maximum(count, last + 1)), after


def _turns_of(chosen: jax.Array, rank: jax.Array) -> jax.Array:
    """0, 1, ... for the chosen workers in the order of their ranks; W for the others."""
    workers = len(rank)
    places = jnp.argsort(jnp.argsort(jnp.where(chosen, rank, workers))).astype(jnp.int32)
    return jnp.where(chosen, places, workers)


def _at(of_turns: jax.Array, turn: jax.Array) -> jax.Array:
    """Looks up the value of each worker's turn; a worker without a turn gets zero."""
    return jnp.append(of_turns, jnp.zeros(1, of_turns.dtype))[turn]


def _restart_times(clock: Clock, times: Times, begins: jax.Array) -> Times:
    """The times after some workers have begun a local step now."""
    seconds = duration(clock, times.counts, jnp.broadcast_to(times.now, begins.shape))
    return times._replace(left=jnp.where(begins, seconds, times.left))


def _buffer_flushes(
    settings: Settings, before: Progress, turn: jax.Array, runs: jax.Array, steps_left: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """After which turns the buffer is emptied, bool [W], and which workers send within its grace period."""
    workers, times = settings.clock.size, before.book.times
    places, awaited = jnp.arange(workers, dtype=jnp.int32), before.awaited
    count = (turn < workers).sum(dtype=jnp.int32)
    if settings.grace:
        fills = (turn < workers) & (before.buffered + turn + 1 == settings.buffer)
        limit = jnp.where(fills, times.left + settings.grace, -jnp.inf).max()
        awaited |= runs & (_seconds_to_update(settings.clock, times, steps_left, limit) <= limit)
        last = jnp.where(awaited & runs, turn, 0).max()
        closes = (before.buffered + count >= settings.buffer) & (places == last)
    else:
        held = jnp.minimum(
            before.buffered, settings.buffer - 1
        )  # it can be fuller only after `jd.resize`
        closes = (places < count) & ((held + places + 1) % settings.buffer == 0)
    if settings.wait:  # never wait for workers that have dropped out or stopped forever
        is_stuck = ~(runs & (turn == workers)).any() & ~closes.any()
        closes |= is_stuck & (places == jnp.maximum(count - 1, 0))
    return closes, awaited


def _seconds_to_update(
    clock: Clock, times: Times, steps_left: jax.Array, limit: jax.Array
) -> jax.Array:
    """The seconds until each worker sends its update; any number above the limit if that is later."""

    def continues(carry: tuple[jax.Array, jax.Array]) -> jax.Array:
        steps, seconds = carry
        return (steps < steps_left) & (seconds <= limit)

    def step(carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        steps, seconds = carry
        more = duration(clock, times.counts + steps, times.now + seconds)
        return steps + 1, jnp.where(continues(carry), seconds + more, seconds)

    return lax.while_loop(lambda carry: continues(carry).any(), step, (jnp.int32(1), times.left))[1]


def arrival_schedule(settings: Settings) -> Callable[[int], bool]:
    """Returns `delivers(step)`: whether any update arrives in that tick, assuming that no worker drops out.

    >>> import jaxdist as jd
    >>> delivers = arrival_schedule(Settings(jd.clock.constant(2), (3, 3), buffer=2, wait=True, grace=0.0))
    >>> [step for step in range(9) if delivers(step)]
    [2, 5, 8]
    """
    blocks: list[np.ndarray] = []
    newest: list[Progress] = []

    def tick(progress: Progress, _: None) -> tuple[Progress, jax.Array]:
        events, progress = advance(settings, progress, None)
        return progress, events.turns > 0

    ticks = jax.jit(partial(lax.scan, tick, length=LOOKAHEAD_TICKS))

    def delivers(step: int) -> bool:
        while step >= len(blocks) * LOOKAHEAD_TICKS:
            progress, block = ticks(newest[0] if newest else start(settings.clock))
            newest[:] = [progress]
            blocks.append(np.asarray(block))
        return bool(blocks[step // LOOKAHEAD_TICKS][step % LOOKAHEAD_TICKS])

    return delivers
