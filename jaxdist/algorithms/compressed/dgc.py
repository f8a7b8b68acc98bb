"""Deep gradient compression: sends the largest entries, with corrected momentum."""

from typing import Literal, NamedTuple, Never

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, refuse_others
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.compress import top_k
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, Schedule
from jaxdist.utils.arguments import check_choice, check_learning_rate

Velocity = Literal["masked", "kept"]


class DgcShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
    """

    params: Params


class DgcLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      velocity: u_i, shaped like the parameters.
      residual: v_i, the part that was not sent yet, shaped like the parameters.
    """

    velocity: Params
    residual: Params


def dgc(
    learning_rate: float | Schedule,
    *others: Never,
    ratio: float,
    momentum: float = 0.9,
    velocity: Velocity = "masked",
) -> Algorithm:
    """Deep gradient compression: sparse messages with momentum correction and factor masking.

    With g_i the gradient of worker i and lr the learning rate,

        u_i <- momentum u_i + g_i
        v_i <- v_i + lr u_i
        s_i  = the fraction `ratio` of v_i with the largest magnitude; set to 0 in v_i, and (masked) in u_i
        x   <- x - 1/W sum_i s_i

    Entries that wait in v_i keep their momentum, whereas error feedback of plain gradients, followed by
    momentum, delays them. The momentum of entries that were just sent is reset, because it is stale. If the
    workers' data differ, this biases the result: entries that are sent often have less momentum than the
    others, so the algorithm does not converge to the minimizer, however small the learning rate. With
    `velocity="kept"` there is no such bias, and the error vanishes with the learning rate.

    The learning rate is applied inside v_i, so an entry that waits keeps the learning rate of the step in
    which it was computed. Clip gradients in the loss. The paper uses a larger ratio in the first epochs;
    for that, train them as a separate run.

    Args:
      learning_rate: a number, or a schedule.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      ratio: the fraction of the entries of each leaf that is sent.
      momentum: decay of each worker's velocity.
      velocity: what happens to u_i where an entry was sent: `"masked"` resets it, as in the paper; `"kept"`
        does not.

    Returns:
      An `Algorithm`. Shared state: `DgcShared`. State of each worker: `DgcLocal`.

    Raises:
      Refused: the learning rate is neither a number nor a schedule, the ratio is not above 0 and at most 1,
        or the velocity is unknown.

    Communication:
      Per step an all-gather of `jd.compress.top_k(ratio).bytes(params)` bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.dgc(0.02, ratio=0.25, momentum=0.5), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(4))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(16.0).reshape(4, 4) / 8)
      >>> bool(jnp.abs(trainer.readout(state) - jnp.arange(6.0, 10.0) / 8).max() < 0.2)
      True

    References:
      Lin et al., Deep Gradient Compression: Reducing the Communication Bandwidth for Distributed
      Training, ICLR 2018. arXiv:1712.01887
    """
    refuse_others("dgc", others)
    check_learning_rate(learning_rate, example="jd.dgc(0.1, ratio=0.01)")
    compressor = top_k(ratio)
    check_choice("velocity", velocity, Velocity)

    def init(params: Params) -> State:
        zeros = worker.vary(jax.tree.map(jnp.zeros_like, params))
        return State(jnp.int32(0), DgcShared(params), DgcLocal(zeros, zeros))

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        local: DgcLocal = state.local
        lr = jnp.asarray(learning_rate(state.step) if callable(learning_rate) else learning_rate)

        u = jax.tree.map(lambda u, g: momentum * u + g, local.velocity, grads)
        v = jax.tree.map(lambda v, u: v + lr.astype(u.dtype) * u, local.residual, u)

        # `s.decoded` is s_i, the largest entries of v_i, and `s.mean` is 1/W sum_i s_i.
        s = reduction.average(v, compressor, key=key)
        v = jax.tree.map(_clear_sent, v, s.decoded)
        if velocity == "masked":
            u = jax.tree.map(_clear_sent, u, s.decoded)

        params = jax.tree.map(jnp.subtract, state.shared.params, s.mean)
        return State(state.step + 1, DgcShared(params), DgcLocal(u, v))

    return Algorithm(
        name="dgc",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=lambda params, step: compressor.bytes(params),
        synchronization=waiting.everyone(gathers=compressor.route == "gather"),
        resize=AVERAGED,
        rooms=(DgcShared, DgcLocal),
    )


def _clear_sent(x: jax.Array, sent: jax.Array) -> jax.Array:
    return jnp.where(sent != 0, jnp.zeros_like(x), x)
