"""Asynchronous local SGD: workers send their updates when done, and the server steps when it has enough."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Never

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.asynchronous import arrivals, merging, server_updates
from jaxdist.algorithms.asynchronous.merging import Merge, Sums
from jaxdist.algorithms.asynchronous.server_updates import Events, Progress, Settings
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
)
from jaxdist.algorithms.local_updates.outer_step import model_delta
from jaxdist.algorithms.periodic import when
from jaxdist.algorithms.resize_rules import average_workers
from jaxdist.communication.reduction import mean_bytes
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice, check_function, check_number, check_period
from jaxdist.worker import buckets

Weight = Callable[[jax.Array], Any]


class AsynchronousShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: z, the parameters of the server.
      outer: the state of the outer optimizer.
      buffer: the sums of the updates since the last outer step.
      progress: the progress of all workers on the simulated clock.
    """

    params: Params
    outer: PyTree
    buffer: Sums
    progress: Progress


class AsynchronousLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: x_i, shaped like the parameters.
      origin: z_i, the parameters of the server from which it started its local steps.
      inner: the state of the optax optimizer.
    """

    params: Params
    origin: Params
    inner: PyTree


def asynchronous_local(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    *others: Never,
    clock: Clock,
    local_steps: int | Sequence[int],
    buffer: int = 1,
    wait: bool = False,
    grace: float = 0.0,
    weight: Weight | None = None,
    merge: Merge = "mean",
) -> Algorithm:
    """Simulated asynchronous DiLoCo: Async Local-SGD, FedAsync, FedBuff, or a quorum.

    The asynchrony is simulated: all workers run in lockstep, and a simulated clock decides whose update
    arrives when. On real hardware a step still waits for the slowest device. Only `jd.Joint` with a quorum
    really does not wait.

    With z the parameters of a server, and s_i the outer steps since worker i began,

        z_i = x_i = z                                   worker i begins
        x_i <- x_i + u_i                                local_steps times; the state of inner stays
        d_i = z_i - x_i                                 it delivers; in order of arrival, ties by index
        z  <- z + outer(1/n sum_i weight(s_i) d_i)      once `buffer` updates have arrived; n with `grace`

    FedAsync is `buffer=1`, FedBuff is a larger buffer, and a quorum is a larger buffer with `wait=True`.
    `buffer=W` with `wait=True` is `diloco` at the pace of its slowest worker. A momentum in `outer` that
    moves at every update overshoots, so with `buffer=1` use `jd.delayed_nesterov(0.7, 0.9, every=W)`. For
    real sites that do not wait for each other, use `jd.Joint(..., quorum=K, round_seconds=S)`.

    A step of the trainer is one tick of the clock, as in `downpour`: each worker finishes at most one local
    step. A tick in which updates arrive ends with the last of them. The metrics cover the run so far:
    `simulated_seconds`, `outer_steps`, `deliveries`, `mean_staleness`, and `staleness`, int32 [4 W], a
    histogram whose last entry counts everything beyond.

    Args:
      inner: the local optimizer. It never communicates; its state stays on the worker.
      outer: the server's optimizer, which is applied to the model delta.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      clock: how long each worker's local steps take; its size is the number of workers.
      local_steps: the number of local steps between two updates: one number, or one for each worker
        (`jd.steps_by_speed`).
      buffer: the number of updates that trigger an outer step.
      wait: whether a worker that has sent its update waits for the outer step and continues from its result.
        If not, it continues at once, from z as it is after its update. No worker waits for workers that have
        dropped out (`jd.faulty`).
      grace: a time in seconds. Updates that arrive at most this long after the one that filled the buffer are
        included too, and the outer step follows the last of them. If it is above 0, workers wait.
      weight: `weight(staleness)` -> a number, for example `jd.polynomial(0.5)`. None means 1.
      merge: `"mean"` as above, or `"directions"`: for each leaf the weighted mean of the norms, in the
        direction of the weighted mean of the unit vectors; leaves with "embed" in their path get the weighted
        mean. Its steps are up to sqrt(W) times as long: tune the outer learning rate again.

    Returns:
      An `Algorithm`. Shared state: `AsynchronousShared`. State of each worker: `AsynchronousLocal`.

    Raises:
      Refused: `clock` is not a clock or has another size, a number is out of range, workers wait for more
        updates than there are workers, or `inner` or `outer` is not an optax optimizer.

    Communication:
      A real worker would send size(params) bytes at each of its updates. The simulation sends more: at each
      step with any update one all-gather of size(params) bytes, in at least float32, which needs W
      size(params) bytes of memory on every device. No communication in between, or for the readout.

    Example:
      Four workers, the last one four times slower, so that it takes a quarter of the steps:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> clock = jd.clock.speeds([1.0, 1.0, 1.0, 0.25])
      >>> algorithm = jd.asynchronous_local(
      ...     optax.sgd(0.01),
      ...     jd.delayed_nesterov(0.7, 0.5, every=4),
      ...     clock=clock,
      ...     local_steps=jd.steps_by_speed(8, clock),
      ... )
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state, metrics = trainer.steps(trainer.init(jnp.zeros(())), jnp.tile(jnp.arange(4.0), (400, 1)))
      >>> print(f"{trainer.readout(state):.1f} after {metrics['outer_steps'][-1]} outer steps")
      1.2 after 200 outer steps

      Its target, 3, counts a quarter as much: the mean weighted by steps is 15/13.

    References:
      Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024. arXiv:2401.09135
      Xie, Koyejo, Gupta, Asynchronous Federated Optimization, 2019. arXiv:1903.03934
      Nguyen et al., Federated Learning with Buffered Asynchronous Aggregation, 2022. arXiv:2106.06639
      Decoupled DiLoCo, 2026. arXiv:2604.21428 (the quorum, and the merge of directions)
    """
    refuse_others("asynchronous_local", others)
    check_optimizer("inner", inner)
    check_optimizer("outer", outer)
    check_clock("asynchronous_local", clock)
    check_number("grace", grace, write="grace=0.5, in seconds")
    check_choice("merge", merge, Merge)
    if weight is not None:
        check_function("weight", weight, "staleness")

    buffer = check_period("buffer", buffer)
    wait = bool(wait or grace)
    if wait and buffer > clock.size:
        raise Refused(
            f"buffer={buffer} with {clock.size} workers that wait for the outer step, which would never "
            f"come; write buffer={clock.size} or less"
        )

    settings = Settings(
        clock, _steps_per_worker(local_steps, clock.size), buffer, wait, float(grace)
    )
    return _asynchronous_local(inner, outer, settings, weight or (lambda staleness: 1.0), merge)


def _steps_per_worker(local_steps: Any, workers: int) -> tuple[int, ...]:
    """Validates `local_steps`, and expands it to one number for each worker."""
    counts = np.asarray(local_steps).tolist() if np.ndim(local_steps) else [local_steps] * workers
    if len(counts) != workers:
        raise Refused(
            f"local_steps has {len(counts)} numbers and the clock is for {workers} workers: expected one "
            "number, or one for each worker; write local_steps=jd.steps_by_speed(20, clock)"
        )
    return tuple(check_period("local_steps", steps) for steps in counts)


def _asynchronous_local(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    settings: Settings,
    weight: Weight,
    merge: Merge,
) -> Algorithm:
    schedule = server_updates.ArrivalSchedule(settings)

    def init(params: Params) -> State:
        arrivals.check_size(settings.clock)
        inner_state = local_init(inner, params)
        outer_state = outer.init(params)
        progress = server_updates.start(settings.clock)
        shared = AsynchronousShared(params, outer_state, merging.init_sums(params, merge), progress)
        return State(jnp.int32(0), shared, AsynchronousLocal(params, params, inner_state))

    def active(state: State) -> jax.Array:
        events, _ = server_updates.advance(settings, state.shared.progress, worker.alive())
        # If no worker takes a step, all report their loss, so that the mean loss is defined.
        return (events.active | ~events.active.any())[worker.index()]

    def update(grads: Params, state: State, *, key, **loss_args) -> State:
        events, progress = server_updates.advance(settings, state.shared.progress, worker.alive())

        # x_i <- x_i + u_i, if this worker finishes a local step in this tick
        local = state.local
        x, inner_state = apply(inner, grads, local.inner, local.params, **loss_args)
        stepped = AsynchronousLocal(x, local.origin, inner_state)
        local = worker.vary(optax.tree.where(events.active[worker.index()], stepped, local))

        def serve(carry: tuple[AsynchronousShared, AsynchronousLocal]) -> PyTree:
            return _apply_arrivals(outer, weight, merge, events, *carry)

        shared = state.shared._replace(progress=progress)
        shared, local = when(events.turns > 0, serve, (shared, local))
        return State(state.step + 1, shared, local)

    def bytes_per_step(params: Params, step: int) -> int:
        return mean_bytes(params) if schedule.has_arrival(step) else 0

    def report(state: State) -> dict[str, Any]:
        record = state.shared.progress.book
        count = record.staleness.sum(dtype=jnp.int32)
        return {
            **arrivals.report(record, count),
            "outer_steps": record.version,
            "deliveries": count,
        }

    def resize(state: State, fresh: State) -> State:
        old = state.shared.progress
        new = fresh.shared.progress
        record = arrivals.resize_record(settings.clock, old.book, new.book)
        record = record._replace(version=old.book.version, pulled=record.pulled + old.book.version)
        shared = state.shared._replace(progress=new._replace(book=record, buffered=old.buffered))
        local = fresh.local._replace(inner=average_workers(state.local.inner, fresh.local.inner))
        return State(state.step, shared, local)

    return Algorithm(
        name="asynchronous_local",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: state.shared.params,
        active=active,
        bytes_per_step=bytes_per_step,
        report=report,
        resize=Resize(
            resize,
            "the server, its buffer and simulated time are kept; every worker begins at the server's "
            "parameters with the workers' mean optimizer state, and local steps that were not sent yet are "
            "lost",
        ),
        rooms=(AsynchronousShared, AsynchronousLocal),
        inner=inner,
        features=Features(waits_for_server=settings.wait),
    )


def _apply_arrivals(
    outer: optax.GradientTransformation,
    weight: Weight,
    merge: Merge,
    events: Events,
    shared: AsynchronousShared,
    local: AsynchronousLocal,
) -> tuple[AsynchronousShared, AsynchronousLocal]:
    """The shared and local state after the server has processed the updates of a tick in order of arrival."""
    buffers, unpack = buckets.pack(model_delta(local.origin, local.params))
    all_deltas = worker.all_gather(buffers)
    restart_turn = events.begins[worker.index()]
    order = jnp.argsort(events.turn)

    def add_to_buffer(i: jax.Array, sums: Sums) -> Sums:
        d = unpack([lax.dynamic_index_in_dim(rows, i, keepdims=False) for rows in all_deltas])
        staleness = events.staleness[i].astype(sums.divisor.dtype)
        return merging.add_delta(sums, d, jnp.asarray(weight(staleness)), merge)

    def take_outer_step(shared: AsynchronousShared) -> AsynchronousShared:
        z = shared.params
        d = merging.merge_deltas(shared.buffer, merge)
        d = jax.tree.map(lambda d, z: d.astype(z.dtype), d, z)
        z, outer_state = apply(outer, d, shared.outer, z)
        return AsynchronousShared(z, outer_state, merging.init_sums(z, merge), shared.progress)

    def take_turn(k: jax.Array, carry: tuple[AsynchronousShared, Params]) -> Any:
        shared, origin = carry
        i = order[k]
        sums = when(events.turn[i] == k, lambda sums: add_to_buffer(i, sums), shared.buffer)
        shared = when(events.steps[k], take_outer_step, shared._replace(buffer=sums))
        origin = optax.tree.where(restart_turn == k, shared.params, origin)
        return shared, worker.vary(origin)

    shared, origin = lax.fori_loop(0, events.turns, take_turn, (shared, local.origin))
    x = optax.tree.where(restart_turn < events.turns, origin, local.params)
    return shared, worker.vary(AsynchronousLocal(x, origin, local.inner))
