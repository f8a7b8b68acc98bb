"""Local SGD: local steps on each worker, and an average over all workers every few steps."""

from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    OuterStep,
    State,
    check_optimizer,
    local_init,
    refuse_others,
)
from jaxdist.algorithms.local_updates.outer_step import outer_step, with_local
from jaxdist.algorithms.periodic import every, when
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice, check_count, check_period
from jaxdist.worker import buckets
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape

Memory = Literal["kept", "averaged"]


class LocalSgdLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
    """

    params: Params
    inner: PyTree


def local_sgd(
    inner: optax.GradientTransformation,
    *others: Never,
    period: int | tuple[int, int],
    start: int = 0,
    memory: Memory = "kept",
    groups: int = 1,
    memory_period: int | None = None,
) -> Algorithm:
    """Local SGD: `period` steps on each worker's own data, then all workers continue from the mean.

    With x_i the parameters of worker i and u_i the update of `inner` at step t = 0, 1, ...,

        h_i      = x_i + u_i
        x_i(t+1) = 1/W sum_j h_j    where period divides t + 1
                   h_i              elsewhere

    Before step `start` the gradients are averaged at every step instead (post-local SGD). With period 1 and
    plain SGD it is `all_reduce`. The workers drift apart between two averages, which biases the result if
    their data differ; the bias decreases with the learning rate and the period.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: steps from one average to the next. With `groups` it is a pair: the period of the mean within a
        group, and the period of the mean over all workers, which is a multiple of the first.
      start: the number of initial steps in which gradients are averaged.
      memory: whether each worker keeps the floating-point state of `inner`, such as momentum (`"kept"`), or
        the state is averaged together with the parameters (`"averaged"`).
      groups: the number of equal groups of workers with neighboring indices, such as the hosts of a cluster,
        whose internal links are fast: `period=(4, 64), groups=8`.
      memory_period: steps from one average of the state of `inner` over all workers to the next,
        independently of the averages of the parameters (DES-LOC). Moments change slowly, so a multiple of
        `period` is enough.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `LocalSgdLocal`.

    Raises:
      Refused: `period` is below 1, `start` is negative, `memory` is unknown, the groups are not equal, or
        `inner` is not an optax optimizer.

    Communication:
      One all-reduce of size(params) bytes every `period` steps (plus the state of `inner` if it is averaged),
      with `groups` mostly within a group; before `start`, one at every step. Dtypes below float32 are
      averaged in float32: 4 bytes per number.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, targets: jnp.mean((x - targets) ** 2)
      >>> algorithm = jd.local_sgd(optax.sgd(0.1), period=4)
      >>> trainer = jd.execute(algorithm, loss, worker_axis="data", workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(40):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{trainer.readout(state):.3f}")
      1.500

    References:
      Stich, Local SGD Converges Fast and Communicates Little, ICLR 2019. arXiv:1805.09767
      Lin et al., Don't Use Large Mini-Batches, Use Local SGD, ICLR 2020. arXiv:1808.07217
      Iacob et al., DES-LOC: Desynced Low Communication Adaptive Optimizers, 2025. arXiv:2505.22549
    """
    refuse_others("local_sgd", others)
    check_optimizer("inner", inner)
    start = check_period("start", start, least=0)
    check_choice("memory", memory, Memory)
    groups = check_count("groups", groups)
    group_period, period = _parse_periods(period, groups)
    if memory_period is not None:
        memory_period = check_period("memory_period", memory_period)
        memory = "kept"
    if memory_period == period == group_period:
        memory_period = None
        memory = "averaged"

    def init(params: Params) -> State:
        _check_groups(groups, worker.count())
        return State(jnp.int32(0), (), LocalSgdLocal(params, local_init(inner, params)))

    rounds = _make_rounds(inner, period=period, memory=memory)

    def average_gradients(grads: Params) -> Params:
        return worker.vary(reduction.mean(grads))

    def average_in_group(state: State) -> State:
        buffers, unpack = buckets.pack(_select_averaged(state, memory))
        mean = unpack(worker.group_mean(buffers, groups))
        return rounds.restart(mean, state)

    def average_over_all(state: State) -> State:
        mean = rounds.agreed(state)
        return rounds.restart(mean, state)

    def average_moments(state: State) -> State:
        moments = reduction.mean(_select_floats(state.local.inner))
        return rounds.restart((state.local.params, moments), state)

    def update(grads: Params, state: State, **extra_args) -> State:
        t = state.step
        if start:
            grads = when(t < start, average_gradients, worker.vary(grads))

        state = rounds.update(grads, state, **extra_args)  # h_i = x_i + u_i

        if group_period < period:
            is_group_step = ((t + 1) % group_period == 0) & ((t + 1) % period > 0)
            state = when(is_group_step, average_in_group, state)
        state = every(period, t + 1, average_over_all, state)
        if memory_period:
            state = every(memory_period, t + 1, average_moments, state)
        return state

    def bytes_per_step(params: Params, step: int) -> int:
        params_period = group_period
        if group_period < period and worker.count() == groups:
            params_period = period  # A group of one worker sends nothing.
        moments_period = params_period if memory == "averaged" else memory_period

        total = 0
        if step < start:
            total += reduction.mean_bytes(params)
        if (step + 1) % params_period == 0:
            total += reduction.mean_bytes(params)
        if moments_period and (step + 1) % moments_period == 0:
            total += reduction.mean_bytes(_select_floats(cached_eval_shape(inner.init, params)))
        return total

    synchronization = waiting.everyone(period=period, start=start)
    if memory_period:
        synchronization = waiting.either(synchronization, waiting.everyone(period=memory_period))
    if group_period < period:
        synchronization = waiting.either(
            synchronization, waiting.groups(groups, period=group_period)
        )

    suits_sites = not start and not memory_period and group_period == period
    return Algorithm(
        name="local_sgd",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: reduction.mean(state.local.params),
        bytes_per_step=bytes_per_step,
        synchronization=synchronization,
        resize=AVERAGED,
        rooms=(tuple, LocalSgdLocal),
        outer_step=rounds if suits_sites else None,
        inner=inner,
        features=Features(is_builtin=True),
    )


def _parse_periods(period: Any, groups: int) -> tuple[int, int]:
    """The period of the mean within a group, and the period of the mean over all workers."""
    if not isinstance(period, tuple | list):
        period = check_period("period", period)
        if groups > 1:
            raise Refused(
                f"groups={groups} and period={period}: expected a period for the groups and one for all; "
                f"write period=({period}, {4 * period})"
            )
        return period, period

    periods = [check_period("period", steps) for steps in period]
    if len(periods) != 2 or periods[1] % periods[0]:
        raise Refused(
            f"period={period!r}: expected the period of a group, and a multiple of it for all workers; write "
            "period=(4, 16)"
        )
    group_period, global_period = periods
    if groups == 1:  # The mean within the only group is the mean over all workers.
        return group_period, group_period
    return group_period, global_period


def _check_groups(groups: int, workers: int) -> None:
    if workers % groups:
        raise Refused(
            f"groups={groups} of {workers} workers: expected equal groups; write a divisor of {workers}"
        )


def _select_averaged(state: State, memory: Memory) -> PyTree:
    """The arrays that a worker averages with the others: its parameters, and possibly its optimizer state."""
    moments = _select_floats(state.local.inner) if memory == "averaged" else {}
    return state.local.params, moments


def _make_rounds(inner: optax.GradientTransformation, *, period: int, memory: Memory) -> OuterStep:
    """The average over all workers as an `OuterStep`, without the means within groups."""

    def restart(mean: PyTree, state: State) -> State:
        params, moments = mean
        return with_local(state, params=params, inner=_replace_floats(state.local.inner, moments))

    def step(mean: PyTree, before: PyTree) -> PyTree:
        return jax.tree.map(lambda x, y: x.astype(y.dtype), mean, before)

    return outer_step(inner, period, step)._replace(
        displacement=lambda state: upcast(_select_averaged(state, memory)),
        agreed=lambda state: reduction.mean(_select_averaged(state, memory)),
        restart=restart,
        compressible=False,
        averages_memory=memory == "averaged",
    )


def _select_floats(inner_state: PyTree) -> dict[int, jax.Array]:
    """The floating-point leaves by their index. Unlike counters and keys, they can be averaged."""
    leaves = jax.tree.leaves(inner_state)
    return {i: x for i, x in enumerate(leaves) if jnp.issubdtype(jnp.result_type(x), jnp.floating)}


def _replace_floats(inner_state: PyTree, floats: dict[int, jax.Array]) -> PyTree:
    leaves, structure = jax.tree.flatten(inner_state)
    return structure.unflatten([floats.get(i, x) for i, x in enumerate(leaves)])
