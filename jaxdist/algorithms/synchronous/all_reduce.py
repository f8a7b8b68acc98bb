"""Synchronous data parallelism: all workers take the same step along the mean gradient."""

from collections.abc import Callable
from typing import Any, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    MeanUpdate,
    State,
    apply,
    check_optimizer,
    refuse_others,
)
from jaxdist.algorithms.optax_tools.optimizer_states import keeps_moments
from jaxdist.algorithms.optax_tools.skipped_steps import (
    expose_hidden_nan,
    unless_skipped,
    was_skipped,
)
from jaxdist.algorithms.resize_rules import REDUCED
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback, PowerSGD
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree


class AllReduceShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      residual: the shared part of the compression state: for `ef21` the mean estimate, shaped like the
        parameters; for `power_sgd` the initial factors of the next step; for centered clipping its center.
        Otherwise empty.
    """

    params: Params
    inner: PyTree
    residual: PyTree = ()


class AllReduceLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      residual: the compression error of its gradients, shaped like the parameters: a `FeedbackResidual`, or
        one array for each matrix of `power_sgd`. Otherwise empty.
    """

    residual: PyTree = ()


def all_reduce(
    inner: optax.GradientTransformation,
    *others: Never,
    compressor: Compressor | Feedback | None = None,
    reducer: PowerSGD | reduction.Robust | None = None,
) -> Algorithm:
    """Synchronous data parallelism: average the gradients, take one step together.

    With x the parameters that all workers share and f_i the loss on worker i's data,

        x(t+1) = x(t) + inner(1/W sum_i grad f_i(x(t)))      one step of any optax optimizer

    This is exactly the step of one worker with all data of the step in one batch. Clipping inside `inner`
    sees the mean gradient. Use it when the network is fast compared with the compute; it is the baseline for
    all other algorithms. If workers have different numbers of examples, batches from `jd.data.deal` weight
    the mean by example.

    With a compressor only compressed payloads are sent. Quantizers and signs: every worker receives one part
    of all gradients, averages it in at least float32, compresses the mean again and sends it to all, so there
    are two compression errors. `random_k`: all workers use the same key, and the chosen entries are
    all-reduced. `top_k`: every worker gathers all payloads. Error feedback (`error_feedback`, `ef21`) stores
    gradients, before `inner`; see there for the effect of a learning rate schedule.

    Args:
      inner: the optax optimizer for the mean gradient. It runs once for all workers, and may have any state.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      compressor: compresses the messages, for example `jd.compress.int8()` or
        `jd.compress.error_feedback(jd.compress.top_k(0.01))`. None means full arrays.
      reducer: `jd.compress.power_sgd(rank)` makes two small consecutive reductions instead of a large one. An
        aggregator from `jd.robust`, for example `jd.robust.median()`, defends against Byzantine workers.

    Returns:
      An `Algorithm`. Shared state: `AllReduceShared`. State of each worker: `AllReduceLocal`.

    Raises:
      Refused: `inner` is not an optax optimizer, `compressor` is not a compressor, or both a compressor and a
        reducer are given.

    Communication:
      Per step one all-reduce of size(params) bytes, in at least float32: twice that for bfloat16
      parameters. Compressed, with p = compressor.bytes(gradients): one all-gather of p (`top_k`), or one
      all-reduce of p without its seed (`random_k`). All others split every leaf into W parts, and send an
      all-to-all of W payloads and an all-gather of one. Small leaves gain nothing, because each part has its
      own scale. `power_sgd`: rank x (rows + columns) numbers for every matrix.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, targets: jnp.mean((x - targets) ** 2)
      >>> trainer = jd.execute(jd.all_reduce(optax.sgd(0.25)), loss)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(20):
      ...     state, metrics = trainer.step(state, jnp.arange(8.0))
      >>> print(f"{trainer.readout(state):.4f}")  # the mean of the eight targets
      3.5000

    References:
      Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour, 2017.
      arXiv:1706.02677
    """
    refuse_others("all_reduce", others)
    check_optimizer("inner", inner)
    if isinstance(compressor, PowerSGD):
        raise Refused(
            f"jd.all_reduce was given compressor={compressor!r}, which is a reducer; "
            f"write reducer=jd.compress.{compressor!r}"
        )
    chosen_reducer = reduction.choose_reducer("all_reduce", compressor, reducer)
    is_robust = isinstance(reducer, reduction.Robust)

    def init(params: Params) -> State:
        residual = chosen_reducer.init(params)
        shared = AllReduceShared(params, inner.init(params), residual.shared)
        return State(jnp.int32(0), shared, AllReduceLocal(residual.local))

    def update_with_reducer(grads: Params, state: State, *, key, **extra_args: Any) -> State:
        old_residual = reduction.Residual(state.shared.residual, state.local.residual)
        has_moments = keeps_moments(inner, state.shared.params)
        mean, residual = chosen_reducer.mean(
            grads, old_residual, key=key, step=state.step, remembered=has_moments
        )
        if not is_robust:  # One Byzantine worker must not be able to stop the training.
            mean = expose_hidden_nan(mean, grads, state.shared.inner)

        new = step(mean, state, key=key, **extra_args)

        skipped = was_skipped(state.shared.inner, new.shared.inner)
        residual = unless_skipped(skipped, residual, old_residual)
        shared = new.shared._replace(residual=residual.shared)
        return State(new.step, shared, AllReduceLocal(residual.local))

    def step(mean: Params, state: State, *, key, value, objective) -> State:
        shared: AllReduceShared = state.shared
        params, inner_state = apply(
            inner,
            mean,
            shared.inner,
            shared.params,
            value=worker.mean(value),
            objective=_mean_objective(objective),
        )
        shared = AllReduceShared(params, inner_state, shared.residual)
        return State(state.step + 1, shared, state.local)

    is_plain_mean = compressor is None and reducer is None
    return Algorithm(
        name="all_reduce",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=MeanUpdate(step) if is_plain_mean else update_with_reducer,
        readout=lambda state: state.shared.params,
        bytes_per_step=chosen_reducer.bytes,
        synchronization=waiting.everyone(gathers=chosen_reducer.gathers, sharded=is_robust),
        resize=REDUCED,
        rooms=(AllReduceShared, AllReduceLocal),
        inner=inner,
        features=Features(is_robust=is_robust, is_builtin=True),
    )


def _mean_objective(objective: Callable[[Params], jax.Array]) -> Callable[[Params], jax.Array]:
    """The mean loss of all workers, for a line search inside the optimizer."""

    # Its gradient is a custom VJP, because the derivative of a reduction would depend on how workers are
    # placed on devices.
    @jax.custom_vjp
    def mean(x: Params) -> jax.Array:
        return worker.mean(objective(worker.vary(x)))

    def forward(x: Params) -> tuple[jax.Array, Params]:
        loss, grads = jax.value_and_grad(objective)(worker.vary(x))
        return worker.mean(loss), reduction.mean(grads)

    def backward(grads: Params, cotangent: jax.Array) -> tuple[Params]:
        return (jax.tree.map(lambda g: cotangent * g, grads),)

    mean.defvjp(forward, backward)
    return mean
