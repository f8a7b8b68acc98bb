"""Simulated seconds of a synchronous algorithm: compute time, waiting and communication."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, bytes_sent
from jaxdist.algorithms.features.wrapping import lift_algorithm, wrapper
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock, duration, later
from jaxdist.simulation.network import Network
from jaxdist.type_aliases import Params


class Elapsed(NamedTuple):
    """The simulated time at which each worker finished the last step.

    Attributes:
      now: when the first worker finished the last step, exchange included, shape ().
      lag: [W], how many seconds after `now` each worker finished it; infinite: the worker has stopped.
      rest: the rounding error of `now` (`clock.later`).
      waiting: how many seconds of the last step a worker waited for others, the mean, shape ().
      exchanging: how many seconds of the last step its exchange took beyond its gradient, the mean, shape ().
    """

    now: jax.Array
    lag: jax.Array
    rest: jax.Array
    waiting: jax.Array
    exchanging: jax.Array


class TimedShared(NamedTuple):
    """The shared state of a timed algorithm.

    Attributes:
      algorithm: the shared state of the wrapped algorithm.
      elapsed: the simulated time.
    """

    algorithm: Any
    elapsed: Elapsed


@wrapper("sites take real time; leave out the simulated clock")
def timed(algorithm: Algorithm, clock: Clock, network: Network | None = None) -> Algorithm:
    """Adds the metric `simulated_seconds` to an algorithm, and how much of that time is spent waiting.

    With s_i the time at which worker i begins step t, d_i(t) the duration of its gradient, N_i the workers
    that it waits for at the end of the step, itself included, and c_i the duration of the exchange (0 for a
    worker without neighbors),

        r_i  = s_i + d_i(t)
        s_i <- max(r_i, max_{j in N_i} r_j + c_i)       with s_j for r_j if the exchange overlaps the gradient

    and `simulated_seconds` is the time of the last worker. Of these seconds a worker spends in this step, on
    average, `waiting_seconds` waiting for others and `exchange_seconds` on the exchange beyond its gradient.

    This sends nothing and does not change what the algorithm computes. No worker waits for one that has
    dropped out (`jd.faulty`); a worker that comes back begins with the first of the others. An exchange takes
    as long as with all workers present.

    Args:
      algorithm: an algorithm that declares its `synchronization`. Algorithms that take a clock report
        simulated seconds themselves.
      clock: how long gradients take.
      network: how long messages take, from the bytes that the algorithm declares. None means no time.

    Returns:
      An `Algorithm`. Shared state: `TimedShared`. State of each worker: unchanged.

    Raises:
      Refused: `clock` is not a clock, `network` is not a network, or the algorithm declares no
        `synchronization`.

    Example:
      >>> import jaxdist as jd, jax.numpy as jnp, optax
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 0.5, 1.0])
      >>> algorithm = jd.timed(jd.all_reduce(optax.sgd(0.1)), clock)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state, metrics = trainer.step(trainer.init(jnp.zeros(())), jnp.arange(4.0))
      >>> metrics["simulated_seconds"].item()  # all wait for the slowest
      2.0
    """
    _check(algorithm, clock, network)

    def unwrap(state: State) -> State:
        return state._replace(shared=state.shared.algorithm)

    def init(params: Params) -> State:
        state = algorithm.init(params)
        zero = jnp.zeros((), jnp.result_type(float))
        elapsed = Elapsed(zero, jnp.zeros(clock.size, zero.dtype), zero, zero, zero)
        return state._replace(shared=TimedShared(state.shared, elapsed))

    def advance_time(state: State, new: State) -> State:
        present = worker.alive() if algorithm.alive is None else algorithm.alive(unwrap(state))
        params = algorithm.gradient_at(unwrap(state))
        elapsed = advance(
            algorithm, clock, network, params, state.step, state.shared.elapsed, alive=present
        )
        return new._replace(shared=TimedShared(new.shared, elapsed))

    def report(state: State) -> dict[str, Any]:
        inner_report = {} if algorithm.report is None else algorithm.report(unwrap(state))
        now, lag, rest, waiting, exchanging = state.shared.elapsed
        return {
            **inner_report,
            "simulated_seconds": now + (lag.max() + rest),
            "waiting_seconds": waiting,
            "exchange_seconds": exchanging,
        }

    def resize(state: State, fresh: State, new: State) -> State:
        old = state.shared.elapsed
        # All new workers begin together, at the time when the last old worker finished.
        elapsed = old._replace(now=old.now + old.lag.max(), lag=fresh.shared.elapsed.lag)
        return new._replace(shared=TimedShared(new.shared, elapsed))

    lifted = lift_algorithm(algorithm, unwrap, after_step=advance_time, after_resize=resize)
    return lifted._replace(
        init=init,
        report=report,
        # The algorithm has a clock now, and cannot be timed again.
        synchronization=None,
        rooms=None if algorithm.rooms is None else (TimedShared, algorithm.rooms[1]),
    )


def advance(
    algorithm: Algorithm,
    clock: Clock,
    network: Network | None,
    params: Params,
    step: jax.Array,
    elapsed: Elapsed,
    *,
    alive: jax.Array | None = None,
) -> Elapsed:
    """Advances simulated time by one step, by the formula of `timed`.

    Args:
      algorithm: provides `synchronization` and `bytes_per_step`.
      clock: how long gradients take.
      network: how long messages take, or None.
      params: only their shapes are used.
      step: the step that is timed.
      elapsed: the simulated time before the step.
      alive: bool [W], which workers are present; None: all.
    """
    now, begin, rest, *_ = elapsed
    synchronization = algorithm.synchronization
    dtype = now.dtype
    assert synchronization is not None

    # r_i = s_i + d_i(t). All times are relative to `now`.
    count = jnp.broadcast_to(step, (clock.size,))
    ready = begin + duration(clock, count, now + begin)

    # s_i <- max(r_i, max_{j in N_i} r_j + c_i)
    kinds, kind = _classify_step(algorithm, network, params, step, clock.size)
    senders = _tabulate_senders([listens for listens, _ in kinds], clock.size)
    send_times = begin if synchronization.overlaps else ready
    if alive is not None:
        send_times = jnp.where(alive, send_times, -jnp.inf)  # No worker waits for an absent one.
    last_neighbor = send_times[jnp.asarray(senders)[kind]].max(axis=1)
    waits_for_all = jnp.asarray([listens is None for listens, _ in kinds])[kind]
    costs = jnp.asarray([seconds for _, seconds in kinds], dtype)[kind]
    last_sender = jnp.where(waits_for_all, send_times.max(), last_neighbor)
    finish = jnp.maximum(ready, last_sender + costs)

    # The metrics leave out workers that are absent, or have stopped for good.
    overhead = finish - ready
    exchanging = jnp.minimum(costs, overhead)
    is_measured = jnp.isfinite(overhead)
    if alive is not None:
        is_measured &= alive
        # A worker that comes back begins with the first of the others.
        first_present = jnp.where(alive, finish, jnp.inf).min()
        finish = jnp.where(alive, finish, jnp.where(alive.any(), first_present, begin))

    first = finish.min()
    now, rest = later(now, first, rest)
    # If all workers have stopped for good, inf - inf would be NaN; the lag is 0.
    lag = jnp.where(finish == first, 0.0, finish - first)

    def average(seconds: jax.Array) -> jax.Array:
        total = jnp.where(is_measured, seconds, 0.0).sum()
        return total / jnp.maximum(is_measured.sum(), 1).astype(dtype)

    waiting = overhead - exchanging
    return Elapsed(now, lag, rest, average(waiting), average(exchanging))


def _classify_step(
    algorithm: Algorithm, network: Network | None, params: Params, step: jax.Array, workers: int
) -> tuple[list[tuple[Any, tuple[float, ...]]], jax.Array]:
    """The distinct exchanges of an algorithm, which are found while tracing, and the index of this step's."""
    assert algorithm.synchronization is not None
    start = algorithm.synchronization.start
    period = algorithm.synchronization.period

    # Step 0 stands for all steps before `start`, and one period for all later ones.
    initial_steps = [0] if start else []
    steps = [*initial_steps, *range(start, start + period)]
    exchanges = [_describe_exchange(algorithm, network, params, t, workers) for t in steps]
    kinds = list(dict.fromkeys(exchanges))

    position = jnp.where(step < start, 0, len(initial_steps) + (step - start) % period)
    kind_by_position = jnp.asarray([kinds.index(exchange) for exchange in exchanges], jnp.int32)
    return kinds, kind_by_position[position]


def _describe_exchange(
    algorithm: Algorithm, network: Network | None, params: Params, step: int, workers: int
) -> tuple[Any, tuple[float, ...]]:
    """The workers that each worker waits for at a step, and the seconds that its exchange takes."""
    synchronization = algorithm.synchronization
    exchange = None if synchronization is None else synchronization.exchange(step, workers)
    if exchange is None:
        return ((),) * workers, (0.0,) * workers
    if network is None or algorithm.bytes_per_step is None or workers == 1:
        return exchange.listens, (0.0,) * workers
    sent_bytes = bytes_sent(algorithm, params, step, workers=workers)
    return exchange.listens, tuple(exchange.seconds(network, sent_bytes))


def _tabulate_senders(kinds: list[Any], workers: int) -> np.ndarray:
    """The workers that each worker listens to, padded with itself: int32 [kinds, W, width]."""
    width = 1
    for listens in kinds:
        for others in listens or ():
            width = max(width, len(others) + 1)

    table = np.tile(np.arange(workers, dtype=np.int32)[:, None], (len(kinds), 1, width))
    for k, listens in enumerate(kinds):
        for i, others in enumerate(listens or ()):
            table[k, i, : len(others)] = others
    return table


def _check(algorithm: Any, clock: Any, network: Any) -> None:
    if not isinstance(clock, Clock):
        raise Refused(
            f"clock={clock!r} is not a clock; write for example clock=jd.clock.constant(8)"
        )
    if network is not None and not isinstance(network, Network):
        raise Refused(
            f"network={network!r} is not a network; "
            'write for example network=jd.network.PRESETS["ethernet_10g"]'
        )
    if algorithm.synchronization is None:
        raise Refused(
            "the algorithm does not declare its synchronization: an asynchronous algorithm takes the clock "
            "itself, for example jd.downpour(optimizer, clock=clock); for an algorithm of your own write "
            "Algorithm(..., synchronization=jd.waiting.everyone())"
        )
    if network is not None and algorithm.bytes_per_step is None:
        raise Refused(
            "the algorithm does not declare how many bytes it sends, so a network cannot time it; write "
            "Algorithm(..., bytes_per_step=...), or leave network out"
        )
