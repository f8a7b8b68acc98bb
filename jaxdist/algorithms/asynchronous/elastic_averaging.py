"""Elastic averaging SGD: workers explore on their own, attracted by a common center that follows them."""

from functools import partial
from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.arrivals import (
    Book,
    Turn,
    arrives,
    init_record,
    record_arrivals,
    report,
    resize_record,
)
from jaxdist.algorithms.asynchronous.stale_workers import check_clock
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    Resize,
    State,
    apply,
    check_optimizer,
    local_init,
    refuse_others,
    size_bytes,
)
from jaxdist.algorithms.periodic import every
from jaxdist.algorithms.resize_rules import AVERAGED, average_workers
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.simulation.clock import Clock
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period
from jaxdist.worker import buckets
from jaxdist.worker.shapes import cached_eval_shape


class ElasticAveragingShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      center: z, shaped like the parameters.
      book: the record of arrivals. Empty without a clock.
    """

    center: Params
    book: Book | tuple[()] = ()


class ElasticAveragingLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
    """

    params: Params
    inner: PyTree


def elastic_averaging(
    inner: optax.GradientTransformation,
    *others: Never,
    period: int,
    attraction: float,
    clock: Clock | None = None,
) -> Algorithm:
    """EASGD: every worker is attracted to a center, and the center to all workers.

    With a clock, the asynchrony is simulated: all workers run in lockstep, and a simulated clock decides
    whose update arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint`
    with a quorum really does not wait.

    With z the center, x_i the parameters of worker i, u_i the update of `inner` at x_i and a the attraction,
    where the right-hand sides are the values before the step,

        x_i <- x_i + u_i - a (x_i - z)
        z   <- z + a sum_i (x_i - z)

    where the terms with a apply only if period divides t + 1; otherwise x_i <- x_i + u_i. Unlike in
    `local_sgd`, workers never become equal: the weaker the attraction, the further they explore. With
    `optax.sgd(..., momentum=..., nesterov=True)` it is EAMSGD. With a clock there is no common step: each
    worker exchanges with the current center when it arrives, and `period` counts its own arrivals
    (Algorithm 1 of the paper).

    For plain SGD with learning rate r on f = h x^2 / 2, period 1 and W workers, with e = r h, it is
    stable if and only if

        e + a < 2  and  a (2 + 2 W - W e) < 4 - 2 e      synchronous
        a (4 - e) < 4 - 2 e                              with a clock, workers in turn

    so the synchronous form needs an attraction proportional to 1/W (W a = 0.9 in the paper), and the
    asynchronous one does not.

    Args:
      inner: the local optimizer. It never communicates; its state stays on the worker, and does not see the
        attraction.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: steps (with a clock: arrivals of one worker) from one exchange to the next.
      attraction: a, above 0 and at most 1.
      clock: how long each worker's gradients take. None means all workers step together.

    Returns:
      An `Algorithm`. Shared state: `ElasticAveragingShared`. State of each worker: `ElasticAveragingLocal`.
      The readout is the center; between two exchanges without a clock, it is the mean of the workers.

    Raises:
      Refused: the period is below 1, the attraction is outside (0, 1], `inner` is not an optax optimizer, or
        the clock has another size.

    Communication:
      One all-reduce every `period` steps, of the model delta in at least float32: size(params) bytes for
      float32 parameters. With a clock, one all-gather of size(params) bytes per step. A readout between two
      exchanges is one all-reduce.

      With a clock it reports the metrics of `downpour`; a version is a change of the center, and staleness
      counts the changes since a worker's last exchange. An idle worker computes nothing if it has a device of
      its own; if several workers share a device, its gradient is computed and masked.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.elastic_averaging(optax.sgd(0.05), period=2, attraction=0.2)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.steps(state, jnp.tile(jnp.arange(4.0), (200, 1)))
      >>> points = trainer.gradient_at(state)
      >>> print(f"center {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      center 1.500, spread 1.378

    References:
      Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS 2015.
      arXiv:1412.6651
    """
    refuse_others("elastic_averaging", others)
    check_optimizer("inner", inner)
    period = check_period("period", period)
    if not 0 < attraction <= 1:
        raise Refused(
            f"attraction={attraction!r} is not a number above 0 and at most 1; write for example "
            "attraction=0.9 / workers"
        )
    if clock is not None:
        check_clock("elastic_averaging", clock)
        return _asynchronous(inner, clock, period, attraction)

    def init(params: Params) -> State:
        local = ElasticAveragingLocal(params, local_init(inner, params))
        return State(jnp.int32(0), ElasticAveragingShared(params), local)

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        z = state.shared.center
        x = state.local.params
        t = state.step
        adapted, inner_state = apply(
            inner, grads, state.local.inner, x, value=value, objective=objective
        )

        def exchange(carry: tuple[Params, Params]) -> tuple[Params, Params]:
            z, _ = carry
            return _exchange(z, x, attraction)

        # The pull a (x_i - z) is zero between two exchanges.
        no_pull = worker.vary(jax.tree.map(jnp.zeros_like, cached_eval_shape(pull_like, x)))
        z, pull = every(period, t + 1, exchange, (z, no_pull))
        return State(
            t + 1,
            ElasticAveragingShared(z),
            ElasticAveragingLocal(_subtract(adapted, pull), inner_state),
        )

    def pull_like(params: Params) -> Params:
        """Arrays with the shapes and dtypes of a pull."""
        return jax.tree.map(lambda x: _compute_pull(x, x, attraction), params)

    def bytes_per_step(params: Params, step: int) -> int:
        if (step + 1) % period:
            return 0
        return size_bytes(cached_eval_shape(pull_like, params))

    return Algorithm(
        name="elastic_averaging",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: state.shared.center,
        bytes_per_step=bytes_per_step,
        resize=AVERAGED,
        synchronization=waiting.everyone(period=period),
        features=Features(readout_period=period, round_steps=period),
        rooms=(ElasticAveragingShared, ElasticAveragingLocal),
        inner=inner,
    )


def _exchange(z: Params, x: Params, attraction: float) -> tuple[Params, Params]:
    """The center after an exchange with all workers, and the pull that it exerts on this worker."""
    pull = jax.tree.map(lambda x, z: _compute_pull(x, z, attraction), x, z)
    workers = jnp.asarray(worker.present_count())

    def add_pulls(z: jax.Array, mean: jax.Array) -> jax.Array:
        return (z.astype(mean.dtype) + mean * workers.astype(mean.dtype)).astype(z.dtype)

    return jax.tree.map(add_pulls, z, reduction.mean(pull)), worker.vary(pull)


def _asynchronous(
    inner: optax.GradientTransformation, clock: Clock, period: int, attraction: float
) -> Algorithm:
    def init(params: Params) -> State:
        local = ElasticAveragingLocal(params, local_init(inner, params))
        return State(jnp.int32(0), ElasticAveragingShared(params, init_record(clock)), local)

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        z = state.shared.center
        record = state.shared.book
        x = state.local.params
        inner_state = state.local.inner

        tick, times = clock.tick(record.times, alive=worker.alive())
        exchanges = tick.active & (times.counts % period == 0)
        reads_center_at = jnp.where(exchanges, tick.rank, clock.size)
        turn, record = record_arrivals(
            record, tick, times, pushes=exchanges, pull_at=reads_center_at
        )

        me = worker.index()
        z, seen_z = _exchange_in_turn(z, x, turn, exchanges, attraction)
        pull = jax.tree.map(
            lambda x, z: jnp.where(exchanges[me], _compute_pull(x, z, attraction), 0), x, seen_z
        )

        # x_i <- x_i + u_i - a (x_i - z), if this worker has finished a gradient
        adapted, inner_state = apply(inner, grads, inner_state, x, value=value, objective=objective)
        is_active = tick.active[me]
        stepped = ElasticAveragingLocal(_subtract(adapted, pull), inner_state)
        local = jax.tree.map(partial(jnp.where, is_active), stepped, state.local)
        return State(state.step + 1, ElasticAveragingShared(z, record), local)

    def resize(state: State, fresh: State) -> State:
        record = resize_record(clock, state.shared.book, fresh.shared.book)
        shared = ElasticAveragingShared(state.shared.center, record)
        return State(state.step, shared, average_workers(state.local, fresh.local))

    return Algorithm(
        name="elastic_averaging",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: state.shared.center,
        active=lambda state: arrives(clock, state.shared.book.times),
        bytes_per_step=lambda params, step: size_bytes(params),
        report=lambda state: report(state.shared.book),
        resize=Resize(
            resize,
            "the center and simulated time are kept; every worker starts from the workers' mean parameters "
            "and mean optimizer state",
        ),
        rooms=(ElasticAveragingShared, ElasticAveragingLocal),
        inner=inner,
    )


def _exchange_in_turn(
    z: Params, x: Params, turn: Turn, exchanges: jax.Array, attraction: float
) -> tuple[Params, Params]:
    """The center after the sequential exchanges of a step, and the one that this worker saw in its turn."""
    me = worker.index()
    buffers, unpack = buckets.pack(x)
    all_params = worker.all_gather(buffers)

    def process_arrival(k: jax.Array, carry: tuple[Params, Params]) -> tuple[Params, Params]:
        z, seen_z = carry
        i = turn.order[k]
        seen_z = jax.tree.map(lambda z, seen_z: jnp.where(i == me, z, seen_z), z, seen_z)
        x_i = unpack([lax.dynamic_index_in_dim(b, i, keepdims=False) for b in all_params])

        def attract(z: jax.Array, x: jax.Array) -> jax.Array:
            pull = jnp.where(exchanges[i], _compute_pull(x, z, attraction), 0)
            return (z.astype(pull.dtype) + pull).astype(z.dtype)

        # jnp.where turns a leaf of size 0 into a constant, so it has to be marked as per-worker again.
        return jax.tree.map(attract, z, x_i), worker.vary(seen_z)

    return lax.fori_loop(0, turn.arrivals, process_arrival, (z, worker.vary(z)))


def _compute_pull(x: jax.Array, z: jax.Array, attraction: float) -> jax.Array:
    """a (x - z) in at least float32: the difference of nearby bfloat16 numbers has few significant bits."""
    wide = worker.accumulation_dtype(z.dtype)
    return jnp.asarray(attraction, wide) * (x.astype(wide) - z.astype(wide))


def _subtract(x: Params, pull: Params) -> Params:
    return jax.tree.map(lambda x, p: (x.astype(p.dtype) - p).astype(x.dtype), x, pull)
