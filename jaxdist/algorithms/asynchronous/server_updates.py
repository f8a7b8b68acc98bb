"""The events of `jd.asynchronous_local`: when updates arrive, when the server steps, and which workers wait.

All of this follows from the clock, which every worker computes identically, so it needs no messages.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.arrivals import Book, init_record, record_staleness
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
        record = init_record(clock)
    return Progress(record, nobody.astype(jnp.int32), nobody, nobody, jnp.int32(0))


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
    clock = settings.clock
    record = before.book
    workers = settings.clock.size
    times = record.times
    present = jnp.ones(workers, bool) if alive is None else alive
    running = present & ~before.waits & jnp.isfinite(times.left)
    steps_left = jnp.asarray(settings.local_steps, jnp.int32) - before.taken

    # The updates that would arrive in a full tick decide where it is cut off.
    full_tick, _ = clock.tick(times, alive=running)
    turn = _assign_turns(full_tick.active & (steps_left == 1), full_tick.rank)
    flushes, awaited = _find_flushes(settings, before, turn, running, steps_left)
    until = _find_cutoff(settings, times, turn, flushes)
    tick, times = clock.tick(times, alive=running, until=until)
    sends = tick.active & (turn < workers)
    turn = jnp.where(sends, turn, workers)
    count = sends.sum(dtype=jnp.int32)

    # The server takes an outer step whenever it flushes a buffer that is not empty.
    positions = jnp.arange(workers, dtype=jnp.int32)
    flushes &= positions < jnp.maximum(count, 1)
    steps = flushes & (before.buffered + count > 0)
    versions = record.version + jnp.cumsum(steps, dtype=jnp.int32)  # after each turn
    staleness = _look_up_turn(versions - steps.astype(jnp.int32), turn) - record.pulled

    # A worker restarts right after its own turn or, if workers wait, after the next flush.
    begins = turn
    waits = before.waits
    if settings.wait:
        next_flush = lax.cummin(jnp.where(flushes, positions, workers), reverse=True)
        waits = waits | sends
        begins = jnp.where(waits & present, next_flush[jnp.where(sends, turn, 0)], workers)
        waits &= begins == workers
        times = _restart_times(clock, times, begins < workers)

    last_flush = jnp.where(flushes, positions, -1).max()
    record = record_staleness(record, staleness, sends)._replace(
        times=times,
        version=versions[-1],
        pulled=jnp.where(begins < workers, _look_up_turn(versions, begins), record.pulled),
    )
    after = Progress(
        record,
        taken=jnp.where(sends, 0, before.taken + tick.active.astype(jnp.int32)),
        waits=waits,
        awaited=awaited & ~sends & (last_flush < 0),
        buffered=jnp.where(
            last_flush < 0, before.buffered + count, jnp.maximum(count - 1 - last_flush, 0)
        ),
    )
    turns = jnp.maximum(count, last_flush + 1)
    return Events(tick.active, turn, staleness, steps, begins, turns), after


def _find_cutoff(
    settings: Settings, times: Times, turn: jax.Array, flushes: jax.Array
) -> jax.Array:
    """The seconds after which a tick is cut off; infinite if no update arrives in it."""
    workers = settings.clock.size
    arrival_seconds = jnp.where(turn < workers, times.left, -jnp.inf)
    last_arrival = jnp.where((turn < workers).any(), arrival_seconds.max(), jnp.inf)
    if not settings.wait:
        return last_arrival

    ends_tick = turn < workers if settings.grace else _look_up_turn(flushes, turn)
    return jnp.minimum(last_arrival, jnp.where(ends_tick, arrival_seconds, jnp.inf).min())


def _assign_turns(chosen: jax.Array, rank: jax.Array) -> jax.Array:
    """0, 1, ... for the chosen workers in the order of their ranks; W for the others."""
    workers = len(rank)
    positions = jnp.argsort(jnp.argsort(jnp.where(chosen, rank, workers))).astype(jnp.int32)
    return jnp.where(chosen, positions, workers)


def _look_up_turn(values_by_turn: jax.Array, turn: jax.Array) -> jax.Array:
    """Looks up the value of each worker's turn; a worker without a turn gets zero."""
    return jnp.append(values_by_turn, jnp.zeros(1, values_by_turn.dtype))[turn]


def _restart_times(clock: Clock, times: Times, begins: jax.Array) -> Times:
    """The times after some workers have begun a local step now."""
    seconds = duration(clock, times.counts, jnp.broadcast_to(times.now, begins.shape))
    return times._replace(left=jnp.where(begins, seconds, times.left))


def _find_flushes(
    settings: Settings, before: Progress, turn: jax.Array, running: jax.Array, steps_left: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """After which turns the buffer is emptied, bool [W], and which workers send within its grace period."""
    workers = settings.clock.size
    times = before.book.times
    positions = jnp.arange(workers, dtype=jnp.int32)
    awaited = before.awaited
    count = (turn < workers).sum(dtype=jnp.int32)

    if settings.grace:
        fills_buffer = (turn < workers) & (before.buffered + turn + 1 == settings.buffer)
        limit = jnp.where(fills_buffer, times.left + settings.grace, -jnp.inf).max()
        awaited |= running & (_seconds_to_update(settings.clock, times, steps_left, limit) <= limit)
        last_awaited = jnp.where(awaited & running, turn, 0).max()
        flushes = (before.buffered + count >= settings.buffer) & (positions == last_awaited)
    else:
        # The buffer can be fuller than this only after `jd.resize`.
        buffered = jnp.minimum(before.buffered, settings.buffer - 1)
        flushes = (positions < count) & ((buffered + positions + 1) % settings.buffer == 0)

    if settings.wait:  # No worker waits for those that have dropped out or stopped forever.
        is_stuck = ~(running & (turn == workers)).any() & ~flushes.any()
        flushes |= is_stuck & (positions == jnp.maximum(count - 1, 0))
    return flushes, awaited


def _seconds_to_update(
    clock: Clock, times: Times, steps_left: jax.Array, limit: jax.Array
) -> jax.Array:
    """The seconds until each worker sends its update; any number above the limit if that is later."""

    def continues(carry: tuple[jax.Array, jax.Array]) -> jax.Array:
        steps, seconds = carry
        return (steps < steps_left) & (seconds <= limit)

    def step(carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        steps, seconds = carry
        step_seconds = duration(clock, times.counts + steps, times.now + seconds)
        return steps + 1, jnp.where(continues(carry), seconds + step_seconds, seconds)

    first_step = jnp.int32(1), times.left
    _, seconds = lax.while_loop(lambda carry: continues(carry).any(), step, first_step)
    return seconds


class ArrivalSchedule:
    """Tells on the host in which ticks updates arrive, assuming that no worker drops out.

    >>> import jaxdist as jd
    >>> schedule = ArrivalSchedule(Settings(jd.clock.constant(2), (3, 3), buffer=2, wait=True, grace=0.0))
    >>> [step for step in range(9) if schedule.has_arrival(step)]
    [2, 5, 8]
    """

    def __init__(self, settings: Settings) -> None:
        def tick(progress: Progress, _: None) -> tuple[Progress, jax.Array]:
            events, progress = advance(settings, progress, None)
            return progress, events.turns > 0

        self._clock = settings.clock
        self._simulate_block = jax.jit(partial(lax.scan, tick, length=LOOKAHEAD_TICKS))
        self._blocks: list[np.ndarray] = []
        self._progress: Progress | None = None

    def has_arrival(self, step: int) -> bool:
        """Whether any update arrives in this tick."""
        block, offset = divmod(step, LOOKAHEAD_TICKS)
        while block >= len(self._blocks):
            if self._progress is None:
                self._progress = start(self._clock)
            self._progress, arrivals = self._simulate_block(self._progress)
            self._blocks.append(np.asarray(arrivals))
        return bool(self._blocks[block][offset])
