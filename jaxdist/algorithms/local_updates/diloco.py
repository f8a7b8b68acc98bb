"""DiLoCo: many local steps, then an outer step with the mean model delta as its pseudo-gradient."""

from functools import partial
from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import (
    Algorithm,
    Cut,
    Features,
    State,
    apply,
    check_optimizer,
    local_init,
    refuse_others,
)
from jaxdist.algorithms.local_updates import outer_shards
from jaxdist.algorithms.local_updates.outer_step import outer_step, with_aggregator, with_local
from jaxdist.algorithms.optax_tools.optimizer_states import keeps_moments
from jaxdist.algorithms.optax_tools.skipped_steps import (
    expose_hidden_nan,
    unless_skipped,
    was_skipped,
)
from jaxdist.algorithms.periodic import every
from jaxdist.algorithms.resize_rules import (
    AVERAGED,
    average_workers,
    convert_fields,
    keep_shared,
    resize_residuals,
)
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback, PowerSGD
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape


class DilocoShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: z, the outer parameters, shaped like the parameters.
      outer: the state of the outer optimizer.
      residual: the shared state of the compressor or the reducer. Empty if there is none.
    """

    params: Params
    outer: PyTree
    residual: PyTree = ()


class DilocoLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      residual: the compression error of its model delta. Empty without error feedback.
    """

    params: Params
    inner: PyTree
    residual: PyTree = ()


def diloco(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    *others: Never,
    period: int,
    compressor: Compressor | Feedback | None = None,
    reducer: PowerSGD | reduction.Robust | None = None,
) -> Algorithm:
    """DiLoCo: `period` local steps, whose mean model delta is the pseudo-gradient of an outer optimizer.

    With z the outer parameters, x_i those of worker i, and u_i the update of `inner`,

        x_i <- x_i + u_i                      every step
        d    = z - 1/W sum_j x_j              every period steps: the outer gradient
        z   <- z + outer(d);   x_i <- z       all workers continue from z

    The paper uses `outer=optax.sgd(0.7, momentum=0.9, nesterov=True)` and hundreds of local steps. With ten
    or twenty this can overshoot, and a momentum of 0.5 learns faster (`configs/detection.py`);
    `optax.sgd(1.0)` is Local SGD. The state of `inner` is not reset. Use it if the network between the
    workers is slow: it communicates once in hundreds of steps.

    Args:
      inner: the local optimizer (AdamW in the paper). It never communicates; its state stays on the worker.
      outer: the outer optimizer, which is applied to the mean model delta; it runs once for all workers.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: local steps from one outer step to the next.
      compressor: compresses the model deltas, as in `all_reduce`. With error feedback
        (`jd.compress.error_feedback(...)`) the error of one outer step is added to the next.
      reducer: an aggregator in place of the mean of the model deltas, as in `all_reduce`:
        `jd.robust.median()`.

    Returns:
      An `Algorithm`. Shared state: `DilocoShared`. State of each worker: `DilocoLocal`.

    Raises:
      Refused: the period is below 1, or `inner` or `outer` is not an optax optimizer.

    Communication:
      One all-reduce every `period` steps, of the model delta in at least float32: size(params) bytes for
      float32 parameters, twice that for bfloat16 ones. With a compressor, its payload instead, as in
      `all_reduce`. A readout within a round is one more all-reduce. If the workers shard z and the state of
      `outer` (docs/scale/sharding.md), an all-to-all and an all-gather move the bytes of the all-reduce, and
      a readout gathers z.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, targets: jnp.mean((x - targets) ** 2)
      >>> algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=4)
      >>> trainer = jd.execute(algorithm, loss, worker_axis="data", workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(80):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{trainer.readout(state):.3f}")
      1.500

    References:
      Douillard et al., DiLoCo: Distributed Low-Communication Training of Language Models, 2023.
      arXiv:2311.08105
    """
    refuse_others("diloco", others)
    check_optimizer("inner", inner)
    check_optimizer("outer", outer)
    period = check_period("period", period)
    chosen_reducer = reduction.choose_reducer("diloco", compressor, reducer)
    is_robust = isinstance(reducer, reduction.Robust)
    is_exact = compressor is None and reducer is None

    def init(params: Params) -> State:
        residual = chosen_reducer.init(upcast(params))
        inner_state = local_init(inner, params)
        outer_state = outer.init(params)
        return State(
            jnp.int32(0),
            DilocoShared(params, outer_state, residual.shared),
            DilocoLocal(params, inner_state, residual.local),
        )

    rounds = outer_step(inner, period, partial(_apply_outer, outer))

    def synchronize(state: State, *, key: jax.Array, t: jax.Array) -> State:
        if outer_shards.has_shards(state.shared.params, state.local.params):
            return _synchronize_shards(outer, state)

        # d = 1/W sum_i (z - x_i)
        d_i = rounds.displacement(state)
        old_residual = reduction.Residual(state.shared.residual, state.local.residual)
        has_moments = not is_exact and keeps_moments(outer, state.shared.params)
        d, residual = chosen_reducer.mean(
            d_i, old_residual, key=key, step=t // period, remembered=has_moments
        )
        if jax.tree.leaves(old_residual.local):
            d = expose_hidden_nan(d, d_i, state.shared.outer)

        # z <- z + outer(d)
        shared = _apply_outer(outer, d, state.shared)
        skipped = was_skipped(state.shared.outer, shared.outer)
        residual = unless_skipped(skipped, residual, old_residual)
        shared = shared._replace(residual=residual.shared)

        # x_i <- z
        return rounds.restart(shared, with_local(state, residual=residual.local))

    def update(grads: Params, state: State, *, key, **loss_args) -> State:
        t = state.step
        steps_taken = t + 1
        state = rounds.update(grads, state, key=key, **loss_args)  # x_i <- x_i + u_i
        return every(period, steps_taken, partial(synchronize, key=key, t=t), state)

    def bytes_per_step(params: Params, step: int) -> int:
        if (step + 1) % period:
            return 0
        return chosen_reducer.bytes(cached_eval_shape(upcast, params), step // period)

    site_rounds = None  # Sites take their compressor from `jd.Joint`.
    if compressor is None and not isinstance(reducer, PowerSGD):
        site_rounds = with_aggregator(rounds, reducer)

    return Algorithm(
        name="diloco",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=bytes_per_step,
        synchronization=waiting.everyone(
            period=period, gathers=chosen_reducer.gathers, sharded=is_robust
        ),
        resize=keep_shared(
            convert_fields(
                params=average_workers, inner=average_workers, residual=resize_residuals
            ),
            AVERAGED.summary,
        ),
        rooms=(DilocoShared, DilocoLocal),
        outer_step=site_rounds,
        inner=inner,
        features=Features(
            is_robust=is_robust,
            readout_period=period,
            round_steps=period,
            is_builtin=True,
            # A compressed message is that of a whole delta, so each worker needs all of z.
            shard_shared=partial(_shard_shared, outer) if is_exact else None,
        ),
    )


def _shard_shared(
    outer: optax.GradientTransformation, state: State, cut: Cut
) -> DilocoShared | None:
    """See `Features.shard_shared`."""
    z = jax.tree.map(lambda x: cut(x, 0), state.shared.params)
    if not outer_shards.runs_on_shards(outer, state.shared.params, z):
        return None
    return DilocoShared(z, cached_eval_shape(outer.init, z))


def _synchronize_shards(outer: optax.GradientTransformation, state: State) -> State:
    """The outer step of a worker that holds only a shard of the shared state."""
    x = state.local.params
    shared = _apply_outer(outer, outer_shards.average_deltas(state.shared.params, x), state.shared)
    x = outer_shards.gather_like(shared.params, x)
    return with_local(state, params=x)._replace(shared=shared)


def _apply_outer(
    outer: optax.GradientTransformation, d: PyTree, shared: DilocoShared
) -> DilocoShared:
    """A step of the outer optimizer along the pseudo-gradient d."""
    z = shared.params
    d = jax.tree.map(lambda d, z: d.astype(z.dtype), d, z)
    z, outer_state = apply(outer, d, shared.outer, z)
    return DilocoShared(z, outer_state, shared.residual)
