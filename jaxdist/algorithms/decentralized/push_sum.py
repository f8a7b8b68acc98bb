"""Stochastic gradient push: gossip on directed graphs, optionally with delayed or compressed messages."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    MeanReadout,
    Resize,
    State,
    check_optimizer,
    local_init,
    size_bytes,
    updates,
)
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.push_sum_weights import (
    Weighted,
    quotient,
    unit_weight,
    weight_bytes,
)
from jaxdist.algorithms.decentralized.topology_checks import check_columns, round_variants
from jaxdist.algorithms.resize_rules import average_workers, convert_fields, keep_shared
from jaxdist.communication import mixing, reduction
from jaxdist.communication.mixing import compensated
from jaxdist.communication.mixing.compensated import Sum, add_sums, zero_sum
from jaxdist.compress.base import Compressor, check_compressor, contractive
from jaxdist.errors import Refused
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape


class PushSumLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      numerator: n, shaped like the parameters.
      weight: w, shape (), in at least float32.
      inner: the state of the optax optimizer.
      in_flight: the last `delay` messages, leaves `[delay, ...]`. Empty without a delay.
    """

    numerator: Params
    weight: jax.Array
    inner: PyTree
    in_flight: Weighted | tuple[()] = ()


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


def push_sum(
    inner: optax.GradientTransformation,
    topology: Topology,
    *,
    delay: int = 0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """Stochastic gradient push (SGP): gossip on directed graphs.

    With n_i a numerator, w_i a weight that starts at 1, u_i the update that `inner` returns for the
    gradient of worker i at z_i = n_i / w_i, and A(t) a matrix whose columns sum to one,

        n_i(t+1) = sum_j A(t)_ij (n_j + u_j)
        w_i(t+1) = sum_j A(t)_ij w_j
        z_i      = n_i / w_i                  the parameters of worker i

    A sender splits its numerator among its receivers, and need not receive anything from them. The sum of n
    moves by the sum of u, so all updates have the same weight, and the sum of w stays W. Numerators
    accumulate at workers with many senders; so do the weights, and the quotient corrects for it. Like gossip,
    and unlike `jd.gradient_tracking`, the algorithm is biased under a fixed learning rate if the workers'
    data differ. On a doubly stochastic matrix all weights stay 1, and this is `jd.gossip`.

    With `delay` = d > 0 (overlap SGP) a worker keeps its own share A_ii immediately, and messages arrive d
    steps later, weighted by the matrix of the step in which they were sent. The exchange of a step then does
    not depend on its gradient, and XLA can overlap the two (if the graph varies, with `jd.execute(...,
    overlap=True)`: docs/scale/overlap.md). The price is staler averages. The last d messages are stored by
    their senders, and are part of the state, of checkpoints and of the readout.

    With a compressor C every worker keeps a copy h_i of its numerator that the others know, and sends
    the compressed difference from it; the weight is sent uncompressed:

        v_i  = n_i + u_i
        h_i <- h_i + C(v_i - h_i)                         only C(v_i - h_i) is sent; h starts at 0
        n_i <- v_i - h_i + sum_j A_ij h_j

    The compression error stays with the sender, so the sum of n is exact whatever C does. As n converges the
    error vanishes, and the result is the same as without C. The faster A mixes, the more accurate C has to
    be; otherwise the algorithm diverges. With a coarse C use a matrix closer to the identity,
    `jd.topology.from_matrix((1 - c) * np.eye(W) + c * A)`, where c < 1 is the consensus step of `jd.choco`.

    Args:
      inner: the local optimizer. It sees one worker's gradients and z_i, and never communicates; its state
        stays on the worker, and is neither weighted nor mixed.
      topology: the communication graph; the columns of its matrix sum to one. It may be directed and may
        vary.
      delay: the number of steps after which messages arrive.
      compressor: compresses the messages, for example `jd.compress.int8()`; an unbiased compressor is scaled
        down to make it contractive. It needs the same matrix at every step, and no delay. None means full
        arrays.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `PushSumLocal`; with a compressor
      `CompressedPushSumLocal`. The readout is sum n / sum w, including messages that have not arrived.

    Raises:
      Refused: `inner` is not an optax optimizer; the delay is negative; the topology is row-stochastic, or
        has a round in which a worker gets no weight (with a delay: keeps none); a compressor is combined with
        a delay or a topology that varies, or has error feedback.

    Communication:
      Per step, every worker sends size(params) bytes, or compressor.bytes(params), and the weight (4 bytes,
      or 8 with float64 parameters) for each permutation of the round. The readout is one all-reduce of
      size(params) bytes and the weight.

    Example:
      Worker 0 sends to both others, which send to one worker each; every worker has its own target:

      >>> import jaxdist as jd
      >>> A = np.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])
      >>> topology = jd.topology.from_matrix(A, name="one way")
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.push_sum(optax.sgd(0.01), topology), loss, workers=3)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(300):
      ...     state, metrics = trainer.step(state, jnp.arange(3.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"{trainer.readout(state):.2f}, spread {points.max() - points.min():.2f}")
      1.00, spread 0.02

    References:
      Assran et al., Stochastic Gradient Push for Distributed Deep Learning, ICML 2019.
      arXiv:1811.10792
      Nedic and Olshevsky, Distributed Optimization over Time-Varying Directed Graphs, 2015.
      arXiv:1303.2289
      Taheri, Mokhtari, Hassani, Pedarsani, Quantized Decentralized Stochastic Learning over Directed
      Graphs, ICML 2020, Algorithm 2. arXiv:2002.09964
    """
    check_optimizer("inner", inner)
    delay = check_period("delay", delay, least=0)
    check_columns("push_sum", topology, keep=delay > 0)
    if compressor is None:
        return _exact_push_sum(inner, topology, delay)

    check_compressor("jd.push_sum", compressor)
    if delay:
        raise Refused(
            f"jd.push_sum was given compressor={compressor!r} and delay={delay}, but compressed messages "
            "cannot arrive late; write delay=0"
        )
    if topology.period != 1:
        raise Refused(
            f"jd.push_sum with compressor={compressor!r} needs the same matrix at every step, and that of "
            f"{topology.name} varies; write jd.topology.exponential({topology.size}), or leave the "
            "compressor out"
        )
    return _compressed_push_sum(inner, topology, compressor)


def _exact_push_sum(
    inner: optax.GradientTransformation, topology: Topology, delay: int
) -> Algorithm:
    self_weights = np.stack([graph.self_weights for graph in topology.rounds])
    outgoing_weights = np.stack([graph.column_sums for graph in topology.rounds]) - self_weights

    def init(params: Params) -> PushSumLocal:
        own = Weighted(params, unit_weight(params))
        empty = jax.tree.map(lambda x: jnp.zeros((delay, *x.shape), x.dtype), own)
        return PushSumLocal(*own, local_init(inner, params), empty if delay else ())

    def update(
        grads: Params, local: PushSumLocal, t: jax.Array, *, key, branch=None, **loss_args
    ) -> PushSumLocal:
        n = local.numerator
        w = local.weight
        in_flight = local.in_flight
        u, inner_state = updates(inner, grads, local.inner, quotient(n, w), **loss_args)
        own = Weighted(optax.apply_updates(n, u), w)

        if not delay:
            mixed: Weighted = mixing.mix(own, topology, t, keeps="sender")
            return PushSumLocal(*mixed, inner_state)

        # The sender stores a message until it is due, so that the exchange does not depend on this gradient.
        due = jax.tree.map(lambda slots: slots[t % delay], in_flight)
        arrived = mixing.arriving(due, topology, t - delay, branch=branch)
        in_flight = jax.tree.map(lambda slots, new: slots.at[t % delay].set(new), in_flight, own)
        n, w = _add_arrived(own, arrived, _get_own_entry(self_weights, t))
        return PushSumLocal(n, w, inner_state, in_flight)

    def include_in_flight(state: State) -> Weighted:
        """This worker's n and w, plus what it has sent and no worker has received yet."""
        own = Weighted(state.local.numerator, state.local.weight)
        if not delay:
            return own

        last_step = state.step - 1
        slot_ages = (last_step - jnp.arange(delay, dtype=jnp.int32)) % delay
        shares = _get_own_entry(outgoing_weights, last_step - slot_ages)
        return jax.tree.map(partial(_add_in_flight, shares=shares), own, state.local.in_flight)

    readout = MeanReadout(
        lambda state: quotient(*reduction.mean(include_in_flight(state))),
        lambda state: include_in_flight(state).numerator,
    )

    algorithm = on_graph(
        "push_sum",
        topology,
        PushSumLocal,
        init,
        update,
        message=lambda params: size_bytes(params) + weight_bytes(params),
        weighted=lambda local: (local.numerator, local.weight),
        ahead=-delay,
        overlaps=delay > 0,
        resize=keep_shared(
            convert_fields(inner=average_workers),
            "every worker continues from the sum of numerators over the sum of weights, delayed messages "
            "included, with weight 1 and the workers' mean optimizer state",
        ),
        inner=inner,
    )
    variants = round_variants(topology, late=delay) if delay else None
    return algorithm._replace(readout=readout, variants=variants)


def _get_own_entry(table: np.ndarray, step: jax.Array) -> jax.Array:
    """This worker's entry of a table [rounds, workers], at one step or several."""
    return jnp.asarray(table)[step % len(table), worker.index()]


def _add_arrived(own: Weighted, arrived: PyTree, share: jax.Array) -> Weighted:
    """The share that a worker keeps of its own arrays, plus the messages that arrived."""

    def add(x: jax.Array, arrived: jax.Array) -> jax.Array:
        return (share.astype(arrived.dtype) * x.astype(arrived.dtype) + arrived).astype(x.dtype)

    return jax.tree.map(add, own, arrived)


def _add_in_flight(x: jax.Array, messages: jax.Array, shares: jax.Array) -> jax.Array:
    wide = worker.accumulation_dtype(x.dtype)
    # By default a TPU or a GPU would round the factors of a matrix product.
    added = jnp.tensordot(shares.astype(wide), messages.astype(wide), axes=1, precision="highest")
    return (x.astype(wide) + added).astype(x.dtype)


def _compressed_push_sum(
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
      >>> _compressed_push_sum(optax.sgd(0.1), jd.topology.ring(4), jd.compress.int8())
      Algorithm('push_sum', shared: nothing, local: numerator, weight, inner, copy, flow, compensation)

    References:
      Taheri, Mokhtari, Hassani, Pedarsani, Quantized Decentralized Stochastic Learning over Directed
      Graphs, ICML 2020, Algorithm 2. arXiv:2002.09964
    """
    contracting = contractive(compressor)

    def init(params: Params) -> CompressedPushSumLocal:
        zeros = worker.vary(zero_sum(params))
        weight = unit_weight(params)
        inner_state = local_init(inner, params)
        return CompressedPushSumLocal(
            params, weight, inner_state, copy=zeros.high, flow=zeros, compensation=zeros.low
        )

    def update(
        grads: Params, local: CompressedPushSumLocal, t: jax.Array, *, key, **loss_args
    ) -> CompressedPushSumLocal:
        n = local.numerator
        w = local.weight
        u, inner_state = updates(inner, grads, local.inner, quotient(n, w), **loss_args)
        v = optax.apply_updates(n, u)

        # h_i <- h_i + C(v_i - h_i)
        difference = jax.tree.map(jnp.subtract, upcast(v), local.copy)
        change, sent = mixing.change_compressed(
            difference, topology, t, compressor=contracting, key=key
        )
        # The flow is accumulated, not computed as a difference of two sums of copies: it has to cancel over
        # all workers, and the rounding error of a difference would change the total at every step.
        flow = add_sums(local.flow, change)
        h = jax.tree.map(jnp.add, local.copy, sent)

        # n_i <- v_i - h_i + sum_j A_ij h_j
        n, compensation = compensated.apply_change(v, local.compensation, flow)
        w = mixing.mix(w, topology, t, keeps="sender")
        return CompressedPushSumLocal(n, w, inner_state, h, flow, compensation)

    return on_graph(
        "push_sum",
        topology,
        CompressedPushSumLocal,
        init,
        update,
        message=lambda params: (
            contracting.bytes(cached_eval_shape(upcast, params)) + weight_bytes(params)
        ),
        weighted=lambda local: (local.numerator, local.weight),
        resize=_resize_compressed(topology),
        inner=inner,
    )


def _product_and_error(factor: np.ndarray, x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """A rounded product and its error, from products of half the digits, which are exact (Dekker, 1971).

    >>> high, low = _product_and_error(np.array([1 / 3]), jnp.float32([0.7]))
    >>> abs(high.item() + low.item() - float(np.float32(0.7)) / 3) < 1e-14
    True
    """
    info = jnp.finfo(x.dtype)
    rounded = factor.astype(x.dtype)
    half_mantissa = (info.nmant - 1) // 2
    a = jax.lax.reduce_precision(rounded, info.nexp, half_mantissa)
    b = jax.lax.reduce_precision(x, info.nexp, half_mantissa)

    high = compensated.multiply(rounded, x)
    low = (a * b - high) + a * (x - b) + (rounded - a) * b + (rounded - a) * (x - b)
    return high, low + (factor - rounded).astype(x.dtype) * x


def _resize_compressed(topology: Topology) -> Resize:
    """Converts the state for another number of workers, whose graph is `topology`."""
    surplus = topology.matrix(0).sum(1) - 1

    # sum_j A_ij h_j - h_i on the new topology if all copies are equal to h; its sum over workers is 0.
    def compute_flow(h: Any) -> tuple[Any, Any]:
        factor = surplus.reshape(-1, *[1] * (h.ndim - 1))
        if isinstance(h, jax.Array):  # a large leaf, on devices that may lack float64
            return _product_and_error(factor, h)
        exact = factor * h.astype(np.float64)
        high = exact.astype(h.dtype)
        return high, (exact - high).astype(h.dtype)

    def convert(
        old: CompressedPushSumLocal, fresh: CompressedPushSumLocal
    ) -> CompressedPushSumLocal:
        local = convert_fields(inner=average_workers, copy=average_workers)(old, fresh)
        return local._replace(flow=compensated.map_to_sum(compute_flow, local.copy))

    return keep_shared(
        convert,
        "every worker continues from the sum of numerators over the sum of weights, with weight 1, the "
        "workers' mean optimizer state and mean copy, and the flow of that copy on the new topology",
    )
