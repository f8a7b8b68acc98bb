"""Decentralized SGD: every worker averages with its neighbors, without a server or a global reduction."""

from typing import Literal, NamedTuple

import jax
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, apply, check_optimizer, local_init, size_bytes
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.topology_checks import check_doubly_stochastic, round_variants
from jaxdist.communication import mixing
from jaxdist.communication.mixing import compensated
from jaxdist.compress.base import Compressor, check_compressor
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice

Order = Literal["adapt_then_combine", "combine_then_adapt", "combine_while_adapt"]


class GossipLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters; for `combine_then_adapt` the combined y, at which the next gradient
        is taken.
      inner: the state of the optax optimizer.
      compensation: the rounding error of the parameters, in at least float32. Empty without a compressor.
    """

    params: Params
    inner: PyTree
    compensation: PyTree = ()


def gossip(
    inner: optax.GradientTransformation,
    topology: Topology,
    *,
    order: Order = "adapt_then_combine",
    compressor: Compressor | None = None,
) -> Algorithm:
    """Decentralized SGD: take a local step, then average with your neighbors.

    With x_i the parameters of worker i, u_i(y) the update that `inner` returns for the gradient of
    worker i at y, and W(t) the topology's mixing matrix,

        adapt_then_combine     x_i(t+1) = sum_j W(t)_ij (x_j + u_j(x_j))
        combine_then_adapt     y_i = sum_j W(t)_ij x_j;   x_i(t+1) = y_i + u_i(y_i)
        combine_while_adapt    x_i(t+1) = sum_j W(t)_ij x_j + u_i(x_i)

    A worker communicates only with its neighbors of step t. The workers' mean moves by the mean of their
    updates. Their disagreement shrinks by a factor of 1 - spectral_gap per step, down to a level that depends
    on the learning rate, on how different their data are, and on the order. `combine_while_adapt` is D-PSGD
    as published: its messages do not depend on the gradient of the step, so the exchange can overlap the
    backward pass (if the graph varies, with `jd.execute(..., overlap=True)`: docs/scale/overlap.md).

    With a compressor C only compressed payloads are sent, and

        sum_j W(t)_ij h_j    becomes    h_i + sum_j W(t)_ij C(h_j) - C(h_i)

    This preserves the mean of the workers, whatever the error of C. But C compresses parameters, not updates,
    so its error does not vanish, and with a coarse C the workers do not converge. `choco` compresses
    differences, and converges.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates; its state stays on
        the worker.
      topology: the communication graph, doubly stochastic; its size is the number of workers.
      order: when to average, as above.
      compressor: compresses the messages, for example `jd.compress.cast(jnp.bfloat16)`. None means full
        arrays.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `GossipLocal`.

    Raises:
      Refused: the order is unknown, `inner` is not an optax optimizer, the topology is not doubly stochastic
        (the mean of the workers would drift), or the compressor has error feedback.

    Communication:
      Per step, every worker sends size(params) bytes, or `compressor.bytes(params)`, for each neighbor it
      listens to. The readout is one all-reduce of size(params) bytes.

    Example:
      Four workers on a ring, each with its own target; some spread remains:

      >>> import jax.numpy as jnp, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.gossip(optax.sgd(0.05), jd.topology.ring(4))
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(100):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 1.500, spread 0.121

    References:
      Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms?, NeurIPS 2017.
      arXiv:1705.09056
      Sayed, Adaptation, Learning, and Optimization over Networks, 2014 (the orders and their names).
    """
    check_optimizer("inner", inner)
    check_doubly_stochastic("gossip", topology)
    check_choice("order", order, Order)
    if compressor is not None:
        check_compressor("jd.gossip", compressor)

    # combine_then_adapt stores the next y instead of x, because `gradient_at` must not communicate. So it
    # mixes with the matrix of the next step.
    ahead = 1 if order == "combine_then_adapt" else 0
    overlaps = order == "combine_while_adapt"

    def init(params: Params) -> GossipLocal:
        compensation = ()
        if compressor is not None:
            compensation = worker.vary(compensated.zero_sum(params).low)
        return GossipLocal(params, local_init(inner, params), compensation)

    def update(
        grads: Params, local: GossipLocal, t: jax.Array, *, key, branch=None, **loss_args
    ) -> GossipLocal:
        x = local.params
        h, inner_state = apply(inner, grads, local.inner, x, **loss_args)  # h_i = x_i + u_i
        t = t + ahead

        if compressor is not None:
            # Compressed exchanges change the parameters at every step, even at the end of a run, so the
            # rounding errors would add up in the mean.
            sent = x if overlaps else h
            change, _ = mixing.change_compressed(sent, topology, t, compressor=compressor, key=key)
            x, compensation = compensated.apply_change(h, local.compensation, change)
            return GossipLocal(x, inner_state, compensation)

        if overlaps:
            # x_i <- sum_j W_ij x_j + u_i
            mixed = mixing.mix(x, topology, t, branch=branch)
            x = jax.tree.map(lambda mixed, h, x: mixed + (h - x), mixed, h, x)
        else:
            # x_i <- sum_j W_ij h_j
            x = mixing.mix(h, topology, t)
        return GossipLocal(x, inner_state)

    message = size_bytes if compressor is None else compressor.bytes
    algorithm = on_graph(
        "gossip",
        topology,
        GossipLocal,
        init,
        update,
        message=message,
        ahead=ahead,
        overlaps=overlaps,
        inner=inner,
    )
    if overlaps and compressor is None:
        return algorithm._replace(variants=round_variants(topology))
    return algorithm
