"""Block momentum (BMUF): momentum on the mean model update of each block of local steps."""

from typing import Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, refuse_others
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_fraction, check_learning_rate, check_period


def block_momentum(
    inner: optax.GradientTransformation,
    *others: Never,
    period: int,
    momentum: float | None = None,
    block_learning_rate: float = 1.0,
    nesterov: bool = False,
) -> Algorithm:
    """Blockwise model-update filtering: a momentum step along the mean model delta of each block.

    With z the global parameters, y the parameters at the start of a block, x_i the parameters of worker i,
    u_i the update of `inner`, b = `momentum` and c = `block_learning_rate`,

        x_i <- x_i + u_i                  every step
        G    = 1/W sum_j x_j - y          every period steps: the model delta of the block
        D    = b D + c G;   z <- z + D
        y    = z, with nesterov z + b D;  x_i <- y

    The mean model delta is W times smaller than the sum over the workers; a momentum of 1 - 1/W compensates
    for that over time. After a block, the readout is z. With `nesterov`, y follows the trajectory of `diloco`
    with `outer=optax.sgd(c, momentum=b, nesterov=True)`, whose readout is y. The state of `inner` stays on
    its worker and is not reset.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: number of local steps in a block.
      momentum: b above, at least 0 and below 1. None means 1 - 1/W, as in the paper.
      block_learning_rate: c above; 1 in the paper.
      nesterov: whether a block begins at z + b D instead of z.

    Returns:
      An `Algorithm`. Shared state: `DilocoShared`, the point y and the momentum D. State of each worker:
      `DilocoLocal`.

    Raises:
      Refused: the period is below 1, the momentum is outside [0, 1), the block learning rate is not positive,
        or `inner` is not an optax optimizer.

    Communication:
      One all-reduce every `period` steps, of the model delta in at least float32: size(params) bytes for
      float32 parameters, twice that for bfloat16 ones. A readout within a round is one more all-reduce.

    Example:
      >>> import jax.numpy as jnp, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.block_momentum(optax.sgd(0.1), period=4), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(400):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{trainer.readout(state):.3f}")
      1.500

    References:
      Chen & Huo, Scalable Training of Deep Learning Machines by Incremental Block Training with
      Intra-Block Parallel Optimization and Blockwise Model-Update Filtering, ICASSP 2016.
    """
    refuse_others("block_momentum", others)
    period = check_period("period", period)
    if momentum is not None:
        check_fraction("momentum", momentum)
    check_learning_rate(
        block_learning_rate,
        example="block_learning_rate=1.0",
        name="block_learning_rate",
        schedule=False,
    )
    if not block_learning_rate > 0:
        raise Refused(
            f"block_learning_rate={block_learning_rate!r}: expected a number above zero; write "
            "block_learning_rate=1.0"
        )

    def decay(D: jax.Array) -> jax.Array:
        """b D."""
        if momentum is not None:
            return momentum * D
        workers = jnp.maximum(jnp.asarray(worker.present_count()), 1)
        return (1 - 1 / workers.astype(D.dtype)) * D

    def accumulate(D: jax.Array, d: jax.Array) -> jax.Array:
        """b D + c G, where the pseudo-gradient d is -G."""
        return decay(D) - block_learning_rate * d

    def init(params: Params) -> Params:
        return optax.tree.zeros_like(params)

    def update(updates: Params, state: Params, params: Params = None) -> tuple[Params, Params]:
        D = jax.tree.map(accumulate, state, updates)
        if nesterov:
            return jax.tree.map(accumulate, D, updates), D
        return D, D

    def readout(state: State) -> Params:
        y = state.shared.params
        if nesterov:
            return jax.tree.map(lambda y, D: y - decay(D), y, state.shared.outer)
        return y

    algorithm = diloco(inner, optax.GradientTransformation(init, update), period=period)
    if momentum is None:
        # The default 1 - 1 / W counts only the workers of one site, so it cannot be used with `jd.Joint`.
        algorithm = algorithm._replace(outer_step=None)
    return algorithm._replace(name="block_momentum", readout=readout)
