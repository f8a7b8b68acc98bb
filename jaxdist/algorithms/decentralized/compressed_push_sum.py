"""Push-sum with compressed messages: workers send only differences from a copy that the others know."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import mixing, worker
from jaxdist.algorithms.base import Algorithm, Resize, local_init, updates
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.push_sum_weights import quotient, unit_weight, weight_bytes
from jaxdist.algorithms.resize_rules import averaged, by_field, keep_shared
from jaxdist.compress.base import Compressor, contractive
from jaxdist.mixing import compensated
from jaxdist.mixing.compensated import Sum, nothing, plus
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import widened
from jaxdist.worker.shapes import shapes_of


class CompressedPushSumLocal(NamedTuple):
    """The state of one worker of push-sum with a compressor.

    Attributes:
      numerator: n, like the parameters.
      weight: w, shape (), in at least float32.
      inner: the state of the optax optimizer.
      copy: h_i, the others' copy of the numerator, in at least float32.
      flow: sum_j A_ij h_j - h_i and its rounding error, in at least float32.
      compensation: the rounding error of n, in at least float32.
    """

    numerator: Params
    weight: jax.Array
    inner: PyTree
    copy: PyTree
    flow: Sum
    compensation: PyTree


def compressed_push_sum(
    inner: optax.GradientTransformation, topology: Topology, compressor: Compressor
) -> Algorithm:
    """`jd.push_sum(inner, topology, compressor=compressor)`, without the checks of the arguments.

    Args:
      inner: the local optimizer.
      topology: the communication graph; its columns sum to one, and it does not vary.
      compressor: compresses the messages.

    Returns:
      An `Algorithm`. shared: nothing. local: `CompressedPushSumLocal`.

    Communication:
      Per step, every worker sends compressor.bytes(params) and the weight for each permutation.

    Example:
      >>> import jaxdist as jd
      >>> compressed_push_sum(optax.sgd(0.1), jd.topology.ring(4), jd.compress.int8())
      Algorithm('push_sum', shared: nothing, local: numerator, weight, inner, copy, flow, compensation)

    References:
      Taheri, Mokhtari, Hassani, Pedarsani, Quantized Decentralized Stochastic Learning over Directed
      Graphs, ICML 2020, Algorithm 2. arXiv:2002.09964
    """
    contracting = contractive(compressor)

    def init(params: Params) -> CompressedPushSumLocal:
        flow, weight = worker.vary(nothing(params)), unit_weight(params)
        inner_state = local_init(inner, params)
        return CompressedPushSumLocal(params, weight, inner_state, flow.high, flow, flow.low)

    def update(grads, kept: CompressedPushSumLocal, t, *, key, **loss) -> CompressedPushSumLocal:
        n, w = kept.numerator, kept.weight
        u, inner_state = updates(inner, grads, kept.inner, quotient(n, w), **loss)
        v = optax.apply_updates(n, u)
        news = jax.tree.map(jnp.subtract, widened(v), kept.copy)
        change, sent = mixing.change_compressed(news, topology, t, compressor=contracting, key=key)
        # The flow is accumulated, not computed as a difference of two sums of copies: it has to cancel over
        # all workers, and the rounding error of a difference would change the total at every step.
        flow = plus(kept.flow, change)
        copy = jax.tree.map(jnp.add, kept.copy, sent)
        n, dropped = compensated.moved(v, kept.compensation, flow)
        w = mixing.mix(w, topology, t, keeps="sender")
        return CompressedPushSumLocal(n, w, inner_state, copy, flow, dropped)

    return on_graph(
        "push_sum",
        topology,
        CompressedPushSumLocal,
        init,
        update,
        message=lambda params: contracting.bytes(shapes_of(widened, params)) + weight_bytes(params),
        weighted=lambda kept: (kept.numerator, kept.weight),
        resize=_resize(topology),
        inner=inner,
    )


def _resize(topology: Topology) -> Resize:
    """Converts the state for another number of workers, whose graph is `topology`."""
    surplus = topology.matrix(0).sum(1) - 1

    # sum_j A_ij h_j - h_i on the new topology if all copies are equal to h; its sum over workers is 0.
    def flow_of(h: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        whole = surplus.reshape(-1, *[1] * (h.ndim - 1)) * h.astype(np.float64)
        high = whole.astype(h.dtype)
        return high, (whole - high).astype(h.dtype)

    def joined(
        old: CompressedPushSumLocal, fresh: CompressedPushSumLocal
    ) -> CompressedPushSumLocal:
        kept = by_field(inner=averaged, copy=averaged)(old, fresh)
        return kept._replace(flow=compensated.split(flow_of, kept.copy))

    return keep_shared(
        joined,
        "every worker continues from the sum of numerators over the sum of weights, with weight 1, the "
        "workers' mean optimizer state and mean copy, and the flow of that copy on the new topology",
    )
