"""Sign descent by majority vote: one bit per entry in each direction."""

from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, apply, check_optimizer, refuse_others
from jaxdist.algorithms.optax_tools.skipped_steps import expose_hidden_nan
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree


class SignMajorityShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
    """

    params: Params
    inner: PyTree


def sign_majority(inner: optax.GradientTransformation, *others: Never) -> Algorithm:
    """signSGD with majority vote: every worker votes on the sign of each entry of the gradient.

    With x the parameters that all workers share and g_i the gradient of worker i,

        x(t+1) = x(t) + inner(sign(sum_i sign(g_i)))

    A bit has only two values, so a gradient of 0 and a tied vote count as +1 in even steps and as -1 in odd
    ones. All steps have the same size, so the learning rate has to decay. If the workers' data differ, the
    majority is not the mean: the algorithm converges to where as many gradients are positive as negative. A
    NaN gradient has no sign; a byte next to the votes marks it, and the result for that leaf is NaN on all
    workers.

    Args:
      inner: the optax optimizer for the result of the vote, +1 or -1. It runs once for all workers.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.

    Returns:
      An `Algorithm`. Shared state: `SignMajorityShared`. State of each worker: nothing.

    Raises:
      Refused: `inner` is not an optax optimizer.

    Communication:
      Per step and leaf of size n, with b = ceil(n / 8 W) + 1: an all-to-all of W b bytes, after which every
      worker counts the votes for its part, and an all-gather of b bytes.

    Example:
      Three of four workers vote for values above 1.5, one below:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.sign_majority(optax.sgd(0.125)), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(12):
      ...     state, metrics = trainer.step(state, jnp.array([0.0, 2.0, 2.0, 2.0]))
      >>> print(f"{trainer.readout(state):.4f}")
      1.5000

    References:
      Bernstein et al., signSGD with Majority Vote is Communication Efficient and Fault Tolerant, ICLR
      2019. arXiv:1810.05291
    """
    refuse_others("sign_majority", others)
    check_optimizer("inner", inner)

    def alternate_sign(tree: PyTree, step: jax.Array) -> PyTree:
        """Negates in odd steps. Done before and after the vote, it changes only zeros and ties."""
        return jax.tree.map(lambda x: jnp.where(step % 2 == 1, -x, x), tree)

    def init(params: Params) -> State:
        return State(jnp.int32(0), SignMajorityShared(params, inner.init(params)), ())

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        shared: SignMajorityShared = state.shared
        ballot = alternate_sign(grads, state.step)
        vote = alternate_sign(reduction.majority(ballot), state.step)
        vote = expose_hidden_nan(vote, grads, shared.inner)

        params, inner_state = apply(
            inner, vote, shared.inner, shared.params, value=worker.mean(value)
        )
        return State(state.step + 1, SignMajorityShared(params, inner_state), ())

    return Algorithm(
        name="sign_majority",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=lambda params, step: reduction.majority_bytes(params),
        synchronization=waiting.everyone(),
        resize=AVERAGED,
        rooms=(SignMajorityShared, tuple),
    )
