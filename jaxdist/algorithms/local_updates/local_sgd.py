"""Local SGD: local steps on each worker, and an average over all workers every few steps."""

from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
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
from jaxdist.worker.precision import widened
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

    rejects_privacy = True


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
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.local_sgd(optax.sgd(0.1), period=4), loss, workers=4)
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
    near, period = _periods(period, groups)
    if memory_period is not None:
        memory_period, memory = check_period("memory_period", memory_period), "kept"
    if memory_period == period == near:
        memory_period, memory = None, "averaged"

    def init(params: Params) -> State:
        _check_groups(groups, worker.count())
        return State(jnp.int32(0), (), LocalSgdLocal(params, local_init(inner, params)))

    parts = _outer_step(inner, period=period, memory=memory)

    def in_group(state: State) -> State:
        buffers, restore = buckets.pack(_averaged(state, memory))
        return parts.restart(restore(worker.group_mean(buffers, groups)), state)

    def of_memory(state: State) -> State:
        return parts.restart(
            (state.local.params, reduction.mean(_split(state.local.inner)[0])), state
        )

    def update(grads, state: State, **given) -> State:
        t = state.step
        if start:
            grads = when(t < start, lambda g: worker.vary(reduction.mean(g)), worker.vary(grads))
        new = parts.update(grads, state, **given)
        if near < period:
            new = when(((t + 1) % near == 0) & ((t + 1) % period > 0), in_group, new)
        new = every(period, t + 1, lambda new: parts.restart(parts.agreed(new), new), new)
        return every(memory_period, t + 1, of_memory, new) if memory_period else new

    def bytes_per_step(params: Params, step: int) -> int:
        sends = (
            period if near == period or worker.count() == groups else near
        )  # a group of one sends nothing
        of_params = (step < start) + ((step + 1) % sends == 0)
        apart = memory_period or (sends if memory == "averaged" else 0)
        moments = (
            _split(cached_eval_shape(inner.init, params))[0]
            if apart and (step + 1) % apart == 0
            else {}
        )
        return of_params * reduction.mean_bytes(params) + reduction.mean_bytes(moments)

    meetings = waiting.everyone(period=period, start=start)
    if memory_period:
        meetings = waiting.either(meetings, waiting.everyone(period=memory_period))
    if near < period:
        meetings = waiting.either(meetings, waiting.groups(groups, period=near))
    return Algorithm(
        name="local_sgd",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: reduction.mean(state.local.params),
        bytes_per_step=bytes_per_step,
        synchronization=meetings,
        resize=AVERAGED,
        rooms=(tuple, LocalSgdLocal),
        outer_step=None if start or memory_period or near < period else parts,
        inner=inner,
    )


def _periods(period: Any, groups: int) -> tuple[int, int]:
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
    return periods[0], periods[groups > 1]


def _check_groups(groups: int, workers: int) -> None:
    if workers % groups:
        raise Refused(
            f"groups={groups} of {workers} workers: expected equal groups; write a divisor of {workers}"
        )


def _averaged(state: State, memory: Memory) -> PyTree:
    """The arrays that a worker averages with the others: its parameters, and possibly its optimizer state."""
    return state.local.params, _split(state.local.inner)[0] if memory == "averaged" else {}


def _outer_step(inner: optax.GradientTransformation, *, period: int, memory: Memory) -> OuterStep:
    """The average over all workers as an `OuterStep`, without the means within groups."""

    def restart(mean: PyTree, state: State) -> State:
        params, floats = mean
        return with_local(state, params=params, inner=_join(floats, _split(state.local.inner)[1]))

    def step(mean: PyTree, before: PyTree) -> PyTree:
        return jax.tree.map(lambda x, y: x.astype(y.dtype), mean, before)

    return outer_step(inner, period, step)._replace(
        displacement=lambda state: widened(_averaged(state, memory)),
        agreed=lambda state: reduction.mean(_averaged(state, memory)),
        restart=restart,
        compressible=False,
        averages_memory=memory == "averaged",
    )


def _split(inner_state):
    """The floating-point leaves, which can be averaged, and all others (counters, keys)."""
    leaves, structure = jax.tree.flatten(inner_state)
    floats = {
        i: x for i, x in enumerate(leaves) if jnp.issubdtype(jnp.result_type(x), jnp.floating)
    }
    return floats, (leaves, structure)


def _join(floats, rest):
    leaves, structure = rest
    return jax.tree.unflatten(structure, [floats.get(i, x) for i, x in enumerate(leaves)])
