"""1-bit Adam: Adam until the second moment has settled, then momentum compressed to one bit per entry."""

from functools import partial
from typing import Any, NamedTuple, Never

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, refuse_others
from jaxdist.algorithms.resize_rules import REDUCED
from jaxdist.communication import reduction
from jaxdist.compress import error_feedback, sign
from jaxdist.simulation import faults, waiting
from jaxdist.type_aliases import Params, PyTree, Schedule
from jaxdist.utils.arguments import check_learning_rate, check_period


class OneBitAdamShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      mu: the first moment, shaped like the parameters.
      nu: the second moment, shaped like the parameters.
      residual: the shared part of the compression state, which is empty.
    """

    params: Params
    mu: Params
    nu: Params
    residual: PyTree


class OneBitAdamLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      residual: the compression error of its momentum, a `FeedbackResidual`.
    """

    residual: reduction.FeedbackResidual


def one_bit_adam(
    learning_rate: float | Schedule,
    *others: Never,
    warmup_steps: int,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
) -> Algorithm:
    """1-bit Adam: exact Adam for `warmup_steps`, then a frozen second moment and compressed momentum.

    With g_i the gradient of worker i, m and v the moments that all workers share, k = t + 1, T = warmup_steps
    and S the mean over workers, compressed by `jd.compress.error_feedback(jd.compress.sign())`,

        t < T     m <- b1 m + (1 - b1) mean g_i;   v <- b2 v + (1 - b2) (mean g_i)^2
        t >= T    m <- S(b1 m + (1 - b1) g_i)
        always    x <- x - lr (m / (1 - b1^k)) / (sqrt(v / (1 - b2^min(k, T))) + eps)    where v > 0

    Error feedback needs an update formula that is linear in the gradient. Adam is not, but becomes so once v
    is fixed. Both compressions, that of each worker and that of the mean, have a residual. The residuals are
    in units of the momentum; where a schedule lets the learning rate rise, they are multiplied by lr(t - 1) /
    lr(t).

    A parameter whose second moment is still 0 at step T, for example in an embedding row that no example has
    used, never changes afterwards: the sign gives it a momentum, but there is no second moment to divide by.
    Choose a warm-up in which every parameter that has to be trained gets a gradient.

    Args:
      learning_rate: a number, or a schedule.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      warmup_steps: steps of exact Adam, at least 1; the paper uses 15 to 20 % of all steps.
      b1: decay of the first moment.
      b2: decay of the second moment.
      eps: added to the square root of the second moment.

    Returns:
      An `Algorithm`. Shared state: `OneBitAdamShared`. State of each worker: `OneBitAdamLocal`.

    Raises:
      Refused: the learning rate is neither a number nor a schedule, the warm-up is shorter than one step, or
        workers can drop out (`jd.faulty`).

    Communication:
      During the warm-up, an all-reduce of size(params) bytes per step, in at least float32 (twice that for
      bfloat16 parameters). Afterwards every leaf is split into W parts of one bit per entry and a scale of 4
      bytes: an all-to-all of W parts and an all-gather of one.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.one_bit_adam(0.1, warmup_steps=10), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(150):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{trainer.readout(state):.1f}")
      1.5

    References:
      Tang et al., 1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence
      Speed, ICML 2021. arXiv:2102.02888
    """
    refuse_others("one_bit_adam", others)
    check_learning_rate(learning_rate, example="jd.one_bit_adam(0.001, warmup_steps=1000)")
    warmup_steps = check_period("warmup_steps", warmup_steps)
    schedule = learning_rate if callable(learning_rate) else None
    reducer = reduction.reducer(error_feedback(sign(), learning_rate=schedule))

    def init(params: Params) -> State:
        zeros = jax.tree.map(jnp.zeros_like, params)
        residual = reducer.init(params)
        shared = OneBitAdamShared(params, zeros, zeros, residual.shared)
        return State(jnp.int32(0), shared, OneBitAdamLocal(residual.local))

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        faults.refuse_away(
            "the second of its two compressions is split over all workers",
            "write jd.all_reduce(optax.adam(0.1))",
        )
        shared: OneBitAdamShared = state.shared
        t = state.step

        def warmup_step(carry):
            grads, m, v, residual = carry
            g = reduction.mean(grads)
            v = jax.tree.map(lambda v, g: b2 * v + (1 - b2) * g * g, v, g)
            m = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, m, g)
            return m, v, residual

        def compressed_step(carry):
            grads, m, v, residual = carry
            m_i = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, m, grads)
            m, residual = reducer.mean(m_i, residual, key=key, step=t, remembered=True)
            return m, v, residual

        residual = reduction.Residual(shared.residual, worker.vary(state.local.residual))
        carry = worker.vary(grads), shared.mu, shared.nu, residual
        m, v, residual = lax.cond(t < warmup_steps, warmup_step, compressed_step, carry)

        lr = schedule(t) if schedule else learning_rate
        apply_adam = partial(
            _apply_adam, lr=lr, b1=b1, b2=b2, eps=eps, t=t, warmup_steps=warmup_steps
        )
        params = jax.tree.map(apply_adam, shared.params, m, v)
        shared = OneBitAdamShared(params, m, v, residual.shared)
        return State(t + 1, shared, OneBitAdamLocal(residual.local))

    exact_reducer = reduction.reducer(None)

    def bytes_per_step(params: Params, step: int) -> int:
        if step < warmup_steps:
            return exact_reducer.bytes(params, step)
        return reducer.bytes(params, step)

    return Algorithm(
        name="one_bit_adam",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=bytes_per_step,
        synchronization=waiting.everyone(),
        resize=REDUCED,
        rooms=(OneBitAdamShared, OneBitAdamLocal),
    )


def _apply_adam(
    x: jax.Array,
    m: jax.Array,
    v: jax.Array,
    *,
    lr: Any,
    b1: float,
    b2: float,
    eps: float,
    t: jax.Array,
    warmup_steps: int,
) -> jax.Array:
    """The parameters after Adam's update, with the second moment of the warm-up.

    Entries whose second moment is 0 do not change.
    """
    wide = worker.accumulation_dtype(x.dtype)
    m = m.astype(wide)
    v = v.astype(wide)
    m = m / (1 - jnp.asarray(b1, wide) ** (t + 1).astype(wide))
    v = v / (1 - jnp.asarray(b2, wide) ** jnp.minimum(t + 1, warmup_steps).astype(wide))
    step = jnp.asarray(lr).astype(wide) * m / (jnp.sqrt(v) + eps)
    # v == 0 instead of v > 0, so that NaN reaches the parameters and is noticed.
    return x - jnp.where(v == 0, 0, step).astype(x.dtype)
