"""Slow momentum: a momentum step along the model delta of the workers' mean in each round."""

from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist.algorithms.base import Algorithm, refuse_others
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.algorithms.optax_tools.lr_lookahead import can_divide_by_rate
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree, Schedule
from jaxdist.utils.arguments import check_fraction, check_learning_rate, check_period

# If the learning rate at the end of a round is lower than soon after by more than this factor, the round adds
# nothing to u: its earlier steps had larger learning rates, and its model delta has rounding errors.
MAX_RISE = 100.0


class SlowMomentumState(NamedTuple):
    """The state of the slow momentum, the same for all workers.

    Attributes:
      rounds: int32 (), the number of rounds so far.
      momentum: u, shaped like the parameters.
    """

    rounds: jax.Array
    momentum: Params


def slow_momentum(
    inner: optax.GradientTransformation,
    *others: Never,
    period: int,
    learning_rate: float | Schedule,
    slow_learning_rate: float = 1.0,
    slow_momentum: float = 0.7,
) -> Algorithm:
    """SlowMo: `period` local steps, then a momentum step along the model delta of the mean.

    With z the slow parameters, x_i those of worker i, u_i the update of `inner`, lr the learning rate
    of `inner`, a = `slow_learning_rate` and b = `slow_momentum`,

        x_i <- x_i + u_i                        every step
        u    = b u + (z - 1/W sum_j x_j) / lr   every period steps
        z   <- z - a lr u;   x_i <- z           all workers continue from z

    u is in units of gradients, so it stays valid when the learning rate changes. A constant `learning_rate`
    cancels, and this is `diloco` with `outer=optax.sgd(a, momentum=b)`. With b = 0 and a = 1 it is Local
    SGD. The state of `inner` stays on its worker, which the paper calls "maintain".

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: local steps from one slow step to the next.
      learning_rate: the learning rate of `inner`: a number, or its schedule, which is evaluated at the last
        step of a round. Nothing is added to u if it is 0, or less than a hundredth of those that soon follow,
        as before a warm restart.
      slow_learning_rate: a above; 1 in the paper.
      slow_momentum: b above, at least 0 and below 1; 0.4 to 0.8 in the paper.

    Returns:
      An `Algorithm`. Shared state: `DilocoShared`, the slow parameters and a `SlowMomentumState`. State of
      each worker: `DilocoLocal`.

    Raises:
      Refused: the period is below 1, the momentum is outside [0, 1), a learning rate is not positive, or
        `inner` is not an optax optimizer.

    Communication:
      One all-reduce every `period` steps, of the model delta in at least float32: size(params) bytes for
      float32 parameters, twice that for bfloat16 ones. A readout within a round is one more all-reduce.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.slow_momentum(optax.sgd(0.1), period=4, learning_rate=0.1)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{trainer.readout(state):.3f}")
      1.500

    References:
      Wang et al., SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum,
      ICLR 2020. arXiv:1910.00643
    """
    refuse_others("slow_momentum", others)
    period = check_period("period", period)
    check_fraction("slow_momentum", slow_momentum)
    _check_rate("learning_rate", learning_rate, may_be_schedule=True)
    _check_rate("slow_learning_rate", slow_learning_rate, may_be_schedule=False)

    def init(params: Params) -> SlowMomentumState:
        return SlowMomentumState(jnp.int32(0), optax.tree.zeros_like(params))

    def update(updates: Params, state: PyTree, params: Params = None) -> tuple[Params, PyTree]:
        rounds, u = state
        step = (rounds + 1) * period - 1
        lr = jnp.asarray(learning_rate(step) if callable(learning_rate) else learning_rate)
        can_divide = can_divide_by_rate(
            learning_rate, step, momentum=slow_momentum, max_rise=MAX_RISE, every=period
        )

        def compute_update(u: jax.Array, d: jax.Array) -> jax.Array:
            # -a lr u of the new u, without dividing by lr and multiplying with it again.
            return -slow_learning_rate * (lr.astype(u.dtype) * slow_momentum * u + d)

        def accumulate(u: jax.Array, d: jax.Array) -> jax.Array:
            decayed = slow_momentum * u
            safe_lr = jnp.where(can_divide, lr, 1).astype(d.dtype)
            return decayed + jnp.where(can_divide, d / safe_lr, 0)

        z_updates = jax.tree.map(compute_update, u, updates)
        return z_updates, SlowMomentumState(rounds + 1, jax.tree.map(accumulate, u, updates))

    outer = optax.GradientTransformation(init, update)
    return diloco(inner, outer, period=period)._replace(name="slow_momentum")


def _check_rate(name: str, rate: float | Schedule, *, may_be_schedule: bool) -> None:
    example = f"{name}=0.1"
    check_learning_rate(rate, example=example, name=name, schedule=may_be_schedule)
    if not callable(rate) and not rate > 0:
        raise Refused(f"{name}={rate!r}: expected a number above zero; write {example}")
