"""Delayed gradients: the mean gradient arrives a fixed number of steps late."""

from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    MeanUpdate,
    State,
    apply,
    check_optimizer,
    refuse_others,
)
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period


class DelayedShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      history: the last delay + 1 parameters, leaves `[delay + 1, ...]`.
      inner: the state of the optax optimizer.
    """

    history: Params
    inner: PyTree


def delayed(inner: optax.GradientTransformation, *others: Never, delay: int) -> Algorithm:
    """Delayed SGD simulates staleness: each step uses the mean gradient from `delay` steps before.

    The asynchrony is simulated: all workers run in lockstep and wait for each other at every step. Only
    `jd.Joint` with a quorum really does not wait.

    With x the parameters that all workers share and f_i the loss on worker i's data,

        x(t+1) = x(t) + inner(1/W sum_i grad f_i(x(t - delay)))        x(s) = x(0) for s < 0

    This is the simplest model of asynchrony: all gradients have the same constant staleness. Delay 0 is
    `all_reduce`. On f = h x^2 / 2 plain SGD is stable if and only if

        learning_rate h < 2 sin(pi / (2 (2 delay + 1)))

    which is 2, 1, 0.62, 0.45 for delays 0 to 3, and about pi / (2 delay) for long delays: the learning rate
    has to decrease in proportion to the staleness.

    Args:
      inner: the optax optimizer for the mean gradient. It runs once for all workers, and sees the newest
        parameters. It may have any state; momentum accumulates the delayed gradients.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      delay: the staleness of the gradients, in steps.

    Returns:
      An `Algorithm`. Shared state: `DelayedShared`. State of each worker: nothing.

    Raises:
      Refused: the delay is negative, or `inner` is not an optax optimizer.

    Communication:
      Per step one all-reduce of size(params) bytes, in at least float32: twice that for bfloat16
      parameters.

    Example:
      Just below and just above the bound for a delay of two steps:

      >>> import jaxdist as jd
      >>> loss = lambda x, batch, key: (0.5 * x**2, {})
      >>> for learning_rate in (0.6, 0.64):
      ...     algorithm = jd.delayed(optax.sgd(learning_rate), delay=2)
      ...     trainer = jd.execute(algorithm, loss, workers=1)
      ...     state = trainer.init(jnp.ones(()))
      ...     state, metrics = trainer.steps(state, jnp.zeros((400, 1)))
      ...     print(f"{learning_rate}: {abs(trainer.readout(state)) < 1}")
      0.6: True
      0.64: False

    References:
      Langford, Smola, Zinkevich, Slow Learners are Fast, NeurIPS 2009. arXiv:0911.0491
    """
    refuse_others("delayed", others)
    check_optimizer("inner", inner)
    delay = check_period("delay", delay, least=0)

    # Slot s mod (delay + 1) holds x(s). The slot of the oldest, x(t - delay), is the one that x(t + 1)
    # replaces.
    def read_params(history: Params, step: jax.Array) -> Params:
        slot = step % (delay + 1)
        return jax.tree.map(lambda h: lax.dynamic_index_in_dim(h, slot, keepdims=False), history)

    def init(params: Params) -> State:
        history = jax.tree.map(lambda x: jnp.stack([x] * (delay + 1)), params)
        return State(jnp.int32(0), DelayedShared(history, inner.init(params)), ())

    def step(mean: Params, state: State, *, key, value, objective) -> State:
        history = state.shared.history
        inner_state = state.shared.inner
        t = state.step
        x = read_params(history, t)
        x, inner_state = apply(inner, mean, inner_state, x, value=worker.mean(value))

        slot = (t + 1) % (delay + 1)
        history = jax.tree.map(
            lambda h, x: lax.dynamic_update_index_in_dim(h, x, slot, 0), history, x
        )
        return State(t + 1, DelayedShared(history, inner_state), ())

    return Algorithm(
        name="delayed",
        init=init,
        gradient_at=lambda state: read_params(state.shared.history, state.step + 1),
        update=MeanUpdate(step),
        readout=lambda state: read_params(state.shared.history, state.step),
        bytes_per_step=lambda params, step: reduction.mean_bytes(params),
        resize=AVERAGED,
        synchronization=waiting.everyone(),
        rooms=(DelayedShared, tuple),
        inner=inner,
    )
