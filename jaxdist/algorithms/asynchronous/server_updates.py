"""When workers that take local steps deliver to a server, when it takes an outer step, and who waits.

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
from jaxdist.algorithms.asynchronous.arrivals import Book, counted, open_book
from jaxdist.simulation.clock.base import Clock, Times, duration

# So many ticks are simulated at once, to know at which of them somebody delivers.
FORESEEN = 1024


class Rules(NamedTuple):
    """The arguments of `jd.asynchronous_local` on which the order of events depends."""

    clock: Clock
    local_steps: tuple[int, ...]
    buffer: int
    wait: bool
    grace: float


class Progress(NamedTuple):
    """Where all workers are between two ticks.

    Attributes:
      book: the record of deliveries; its version is the number of outer steps.
      taken: int32 [W], the local steps since each worker began at the server's parameters.
      waits: bool [W], who has delivered, and waits for the outer step.
      awaited: bool [W], who delivers within the grace of a buffer that is full.
      buffered: int32 (), the deliveries since the last outer step.
    """

    book: Book
    taken: jax.Array
    waits: jax.Array
    awaited: jax.Array
    buffered: jax.Array


class Events(NamedTuple):
    """What happens in a tick. The server works in turns, one for each delivery, in order of arrival.

    Attributes:
      active: bool [W], who ends a local step.
      turn: int32 [W], the turn of each worker's delivery; W: it does not deliver.
      staleness: int32 [W], of each delivery.
      steps: bool [W], after which turns the server takes an outer step.
      begins: int32 [W], the turn after which each worker begins again; W: it does not.
      turns: int32 (), their number. There is one without a delivery if all who are present wait.
    """

    active: jax.Array
    turn: jax.Array
    staleness: jax.Array
    steps: jax.Array
    begins: jax.Array
    turns: jax.Array


def start(clock: Clock) -> Progress:
    """Before the first tick: all workers begin."""
    nobody = jnp.zeros(clock.size, bool)
    with worker.with_worker_count(clock.size):
        book = open_book(clock)
    return Progress(book, nobody.astype(jnp.int32), nobody, nobody, jnp.int32(0))


def advance(rules: Rules, before: Progress, alive: jax.Array | None) -> tuple[Events, Progress]:
    """The next tick: that of the clock, up to its last delivery, so that the time of a model is exact.

    If workers wait, it ends with its first outer step, for those who then begin may soon deliver again.
    With a grace it ends with its first delivery, each of which may be the last before an outer step.

    Args:
      rules: of the method.
      before: the state before the tick.
      alive: bool [W], which workers are present; None: all.
    """
    clock, book, workers = rules.clock, before.book, rules.clock.size
    times, present = book.times, jnp.ones(workers, bool) if alive is None else alive
    runs = present & ~before.waits & jnp.isfinite(times.left)
    steps_left = jnp.asarray(rules.local_steps, jnp.int32) - before.taken
    whole, _ = clock.tick(times, alive=runs)
    turn = _places(whole.active & (steps_left == 1), whole.rank)
    closes, awaited = _closing(rules, before, turn, runs, steps_left)
    seconds = jnp.where(turn < workers, times.left, -jnp.inf)  # until each delivery
    until = jnp.where((turn < workers).any(), seconds.max(), jnp.inf)
    if rules.wait:
        ends = turn < workers if rules.grace else _at(closes, turn)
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
    if rules.wait:
        following = lax.cummin(jnp.where(closes, places, workers), reverse=True)
        waits = waits | delivers
        begins = jnp.where(waits & present, following[jnp.where(delivers, turn, 0)], workers)
        waits &= begins == workers
        times = _begun(clock, times, begins < workers)
    last = jnp.where(closes, places, -1).max()
    book = counted(book, staleness, delivers)._replace(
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


def _places(chosen: jax.Array, rank: jax.Array) -> jax.Array:
    """0, 1, ... for the chosen workers in the order of their ranks; W for the others."""
    workers = len(rank)
    places = jnp.argsort(jnp.argsort(jnp.where(chosen, rank, workers))).astype(jnp.int32)
    return jnp.where(chosen, places, workers)


def _at(of_turns: jax.Array, turn: jax.Array) -> jax.Array:
    """The value of each worker's turn; zero for a worker without one."""
    return jnp.append(of_turns, jnp.zeros(1, of_turns.dtype))[turn]


def _begun(clock: Clock, times: Times, begins: jax.Array) -> Times:
    """The times after some workers have begun a local step now."""
    seconds = duration(clock, times.counts, jnp.broadcast_to(times.now, begins.shape))
    return times._replace(left=jnp.where(begins, seconds, times.left))


def _closing(
    rules: Rules, before: Progress, turn: jax.Array, runs: jax.Array, steps_left: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """After which turns the buffer is emptied, bool [W], and who delivers within its grace."""
    workers, times = rules.clock.size, before.book.times
    places, awaited = jnp.arange(workers, dtype=jnp.int32), before.awaited
    count = (turn < workers).sum(dtype=jnp.int32)
    if rules.grace:
        fills = (turn < workers) & (before.buffered + turn + 1 == rules.buffer)
        limit = jnp.where(fills, times.left + rules.grace, -jnp.inf).max()
        awaited |= runs & (_delivery(rules.clock, times, steps_left, limit) <= limit)
        last = jnp.where(awaited & runs, turn, 0).max()
        closes = (before.buffered + count >= rules.buffer) & (places == last)
    else:
        held = jnp.minimum(before.buffered, rules.buffer - 1)  # more only after `jd.resize`
        closes = (places < count) & ((held + places + 1) % rules.buffer == 0)
    if rules.wait:  # nobody waits for workers that are absent, or have stopped for good
        is_stuck = ~(runs & (turn == workers)).any() & ~closes.any()
        closes |= is_stuck & (places == jnp.maximum(count - 1, 0))
    return closes, awaited


def _delivery(clock: Clock, times: Times, steps_left: jax.Array, limit: jax.Array) -> jax.Array:
    """The seconds until each worker delivers; some number above the limit if that is later."""

    def goes_on(carry: tuple[jax.Array, jax.Array]) -> jax.Array:
        steps, seconds = carry
        return (steps < steps_left) & (seconds <= limit)

    def step(carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        steps, seconds = carry
        more = duration(clock, times.counts + steps, times.now + seconds)
        return steps + 1, jnp.where(goes_on(carry), seconds + more, seconds)

    return lax.while_loop(lambda carry: goes_on(carry).any(), step, (jnp.int32(1), times.left))[1]


def foreseen(rules: Rules) -> Callable[[int], bool]:
    """Makes `delivers(step)` -> whether any worker delivers in a tick, if all are present from the start.

    >>> import jaxdist as jd
    >>> delivers = foreseen(Rules(jd.clock.constant(2), (3, 3), buffer=2, wait=True, grace=0.0))
    >>> [step for step in range(9) if delivers(step)]
    [2, 5, 8]
    """
    blocks: list[np.ndarray] = []
    newest: list[Progress] = []

    def tick(progress: Progress, _: None) -> tuple[Progress, jax.Array]:
        events, progress = advance(rules, progress, None)
        return progress, events.turns > 0

    ticks = jax.jit(partial(lax.scan, tick, length=FORESEEN))

    def delivers(step: int) -> bool:
        while step >= len(blocks) * FORESEEN:
            progress, block = ticks(newest[0] if newest else start(rules.clock))
            newest[:] = [progress]
            blocks.append(np.asarray(block))
        return bool(blocks[step // FORESEEN][step % FORESEEN])

    return delivers
