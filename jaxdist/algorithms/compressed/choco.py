"""Choco-SGD: compressed gossip that sends only differences from a copy that the neighbors know."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, apply, check_optimizer, local_init
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.topology_checks import check_doubly_stochastic
from jaxdist.communication import mixing
from jaxdist.communication.mixing import compensated
from jaxdist.communication.mixing.compensated import Sum, add_sums, scale_sum, zero_sum
from jaxdist.compress import Compressor, contractive
from jaxdist.compress.base import check_compressor
from jaxdist.errors import Refused
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape


class ChocoLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      copy: h_i, the neighbors' copy of the parameters, in at least float32.
      flow: sum_j W_ij (h_j - h_i) and its rounding error, in at least float32.
      compensation: the rounding error of the parameters, in at least float32.
    """

    params: Params
    inner: PyTree
    copy: PyTree
    flow: Sum
    compensation: PyTree


def choco(
    inner: optax.GradientTransformation,
    topology: Topology,
    compressor: Compressor,
    *,
    consensus_step: float,
) -> Algorithm:
    """Choco-SGD: send the compressed change of a public copy, and move towards the copies of the neighbors.

    With x_i the parameters of worker i, h_i its public copy, which its neighbors know, u_i the update of
    `inner`, C the compressor, W the mixing matrix and c the consensus step,

        v_i  = x_i + u_i
        h_i <- h_i + C(v_i - h_i)                      only C(v_i - h_i) is sent
        x_i <- v_i + c sum_j W_ij (h_j - h_i)

    The copies start at 0. The mean of the workers moves by the mean of their updates, whatever the error of
    C. As x converges, the compressed difference vanishes, and with it the error of C. The algorithm converges
    for any contractive C if the consensus step is small enough (about the delta of C); if it is too large,
    the copies diverge. All workers add the same payloads, so their copies agree. Since the weights do not
    change, a worker stores only the weighted sum of its neighbors' copies.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates; its state stays on
        the worker.
      topology: the communication graph, doubly stochastic, the same at every step.
      compressor: compresses the messages, for example `jd.compress.top_k(0.01)`. An unbiased compressor is
        scaled down to make it contractive.
      consensus_step: how far to move towards the neighbors, above 0 and at most 1.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `ChocoLocal`.

    Raises:
      Refused: `inner` is not an optax optimizer, the topology varies or is not doubly stochastic,
        `compressor` is not a compressor or has error feedback, or the consensus step is out of range.

    Communication:
      Per step, every worker sends compressor.bytes(params) for each neighbor it listens to. The
      readout is one all-reduce of size(params) bytes.

    Example:
      Only one of four entries is sent:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.choco(
      ...     optax.sgd(0.05), jd.topology.ring(4), jd.compress.top_k(0.25), consensus_step=0.2
      ... )
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(4))
      >>> for _ in range(300):
      ...     state, metrics = trainer.step(state, jnp.arange(16.0).reshape(4, 4))
      >>> print(trainer.readout(state).round(2))
      [6. 7. 8. 9.]

    References:
      Koloskova, Stich, Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with
      Compressed Communication, ICML 2019. arXiv:1902.00340
    """
    check_optimizer("inner", inner)
    check_doubly_stochastic("choco", topology)
    check_compressor("jd.choco", compressor)
    if topology.period != 1:
        raise Refused(
            f"jd.choco needs the same neighbors at every step, and those of {topology.name} vary; "
            f"write jd.topology.exponential({topology.size})"
        )
    if not isinstance(consensus_step, int | float) or not 0 < consensus_step <= 1:
        raise Refused(
            f"consensus_step={consensus_step!r} is not above 0 and at most 1; write for example "
            "consensus_step=0.1, and less for a coarser compressor"
        )
    contracting = contractive(compressor)

    def init(params: Params) -> ChocoLocal:
        zeros = worker.vary(zero_sum(params))
        return ChocoLocal(
            params, local_init(inner, params), copy=zeros.high, flow=zeros, compensation=zeros.low
        )

    def update(grads: Params, local: ChocoLocal, t: jax.Array, *, key, **loss_args) -> ChocoLocal:
        # v_i = x_i + u_i
        v, inner_state = apply(inner, grads, local.inner, local.params, **loss_args)

        # h_i <- h_i + C(v_i - h_i)
        difference = jax.tree.map(lambda v, h: v.astype(h.dtype) - h, v, local.copy)
        change, sent = mixing.change_compressed(
            difference, topology, t, compressor=contracting, key=key
        )
        h = jax.tree.map(jnp.add, local.copy, sent)

        # x_i <- v_i + c sum_j W_ij (h_j - h_i)
        # The flow is accumulated directly, not computed as the difference of two sums of copies. It has to
        # cancel over all workers, and the rounding error of a difference would move the mean at every step.
        flow = add_sums(local.flow, change)
        x, compensation = compensated.apply_change(
            v, local.compensation, scale_sum(flow, consensus_step)
        )
        return ChocoLocal(x, inner_state, h, flow, compensation)

    def message_bytes(params: Params) -> int:
        return contracting.bytes(cached_eval_shape(upcast, params))

    return on_graph("choco", topology, ChocoLocal, init, update, message=message_bytes, inner=inner)
