"""Event-triggered gossip: a worker sends only if it has moved far enough since its last message."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, apply, check_optimizer, local_init, size_bytes
from jaxdist.algorithms.decentralized.topology_checks import (
    check_doubly_stochastic,
    messages_per_step,
)
from jaxdist.algorithms.resize_rules import average_workers, convert_fields, keep_shared
from jaxdist.communication import mixing, reduction
from jaxdist.communication.mixing import compensated
from jaxdist.communication.mixing.compensated import zero_sum
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree


class EventTriggeredShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      messages_sent: float32 (), the fraction of the messages that the last step needed.
    """

    messages_sent: jax.Array


class EventTriggeredLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      last_sent: the parameters that it last sent to its neighbors.
      compensation: the rounding error of the parameters, in at least float32.
    """

    params: Params
    inner: PyTree
    last_sent: Params
    compensation: PyTree


def event_triggered(
    inner: optax.GradientTransformation,
    topology: Topology,
    *,
    threshold: float,
    decay: float = 1.0,
) -> Algorithm:
    """Gossip in which a worker sends its parameters only if they have changed enough since the last message.

    With x_i the parameters of worker i, u_i the update of `inner` for its gradient at x_i, s_i the parameters
    that it last sent (initially x0), and W(t) the topology's mixing matrix,

        v_i  = x_i + u_i
        s_i' = v_i  if  |v_i - s_i| > threshold decay^t,  else s_i
        x_i' = v_i + sum_j W(t)_ij s_j' - s_i'

    |.| is the Euclidean norm over all parameters of the worker. The workers' mean moves by the mean of
    their updates, regardless of which workers send. With threshold 0 every worker sends at every step, as in
    `gossip`. With a fixed threshold the workers disagree by about the threshold; with a threshold that decays
    they disagree as in `gossip`.

    This *simulates* the saved messages: whether a worker sends is known only at run time, but the
    communication of an XLA program is fixed, so the exchange takes place at every step. The metric
    `messages_sent` is the fraction of the messages that a network would have carried.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates; its state stays on
        the worker.
      topology: the communication graph, doubly stochastic; its size is the number of workers. If it varies, a
        message goes to the neighbors of all rounds.
      threshold: the threshold at step 0, in units of the parameters; at least 0.
      decay: factor of the threshold per step, above 0 and at most 1.

    Returns:
      An `Algorithm`. Shared state: `EventTriggeredShared`. State of each worker: `EventTriggeredLocal`.

    Raises:
      Refused: the threshold or the decay is out of range, `inner` is not an optax optimizer, or the topology
        is not doubly stochastic.

    Communication:
      Executed: as `gossip`, and one all-reduce of 4 bytes for the metric. Needed: size(params)
      bytes for each neighbor times `messages_sent`. The readout is one all-reduce of size(params)
      bytes.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> optimizer, ring = optax.sgd(0.05), jd.topology.ring(4)
      >>> algorithm = jd.event_triggered(optimizer, ring, threshold=0.2, decay=0.97)
      >>> trainer = jd.execute(algorithm, loss, workers=4)
      >>> state, sent = trainer.init(jnp.zeros(())), 0.0
      >>> for _ in range(100):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      ...     sent += metrics["messages_sent"] / 100
      >>> print(f"mean {trainer.readout(state):.2f} with {sent:.0%} of the messages")
      mean 1.50 with 23% of the messages

    References:
      Ghosh, Aquino, Gupta, EventGraD: Event-Triggered Communication in Parallel Machine Learning,
      Neurocomputing 2022. arXiv:2103.07454
      Singh et al., SPARQ-SGD: Event-Triggered and Compressed Communication in Decentralized
      Stochastic Optimization, 2019. arXiv:1910.14280 (the form that keeps the mean)
    """
    check_optimizer("inner", inner)
    check_doubly_stochastic("event_triggered", topology)
    if not 0 <= threshold < float("inf"):
        raise Refused(
            f"threshold={threshold!r} is not a distance; write a number of at least 0, for example 0.1"
        )
    if not 0 < decay <= 1:
        raise Refused(f"decay={decay!r} is not in 0 < decay <= 1; write for example decay=0.99")
    links = _find_links(topology)

    def init(params: Params) -> State:
        last_sent = jax.tree.map(jnp.copy, params)
        compensation = zero_sum(params).low
        local = EventTriggeredLocal(params, local_init(inner, params), last_sent, compensation)
        return State(jnp.int32(0), EventTriggeredShared(jnp.float32(0)), local)

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        local: EventTriggeredLocal = state.local
        t = state.step

        # v_i = x_i + u_i
        v, inner_state = apply(
            inner, grads, local.inner, local.params, value=value, objective=objective
        )

        # s_i' = v_i if |v_i - s_i| > threshold decay^t, else s_i
        distance = _distance(v, local.last_sent)
        limit = threshold * jnp.asarray(decay, distance.dtype) ** t.astype(distance.dtype)
        is_triggered = distance > limit
        s = jax.tree.map(lambda v, s: jnp.where(is_triggered, v, s), v, local.last_sent)

        # x_i' = v_i + sum_j W(t)_ij s_j' - s_i'
        # s may stay the same for many steps, in which the same rounding error would move the workers' mean
        # in the same direction. So it is compensated.
        change = mixing.change(s, topology, t)
        x, compensation = compensated.apply_change(v, local.compensation, change)

        shared = EventTriggeredShared(_compute_sent_fraction(is_triggered, links))
        return State(t + 1, shared, EventTriggeredLocal(x, inner_state, s, compensation))

    return Algorithm(
        name="event_triggered",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: reduction.mean(state.local.params),
        bytes_per_step=lambda params, step: (
            messages_per_step(topology, step) * size_bytes(params) + 4
        ),
        synchronization=waiting.neighbors(topology),
        report=lambda state: state.shared._asdict(),
        resize=keep_shared(
            convert_fields(params=average_workers, inner=average_workers),
            "every worker continues from the workers' mean parameters and mean optimizer state, which its "
            "neighbors know",
        ),
        rooms=(EventTriggeredShared, EventTriggeredLocal),
        inner=inner,
    )


def _compute_sent_fraction(is_triggered: jax.Array, links: np.ndarray) -> jax.Array:
    """The fraction of the links between present workers that carry a message in this step."""
    present = worker.present().astype(jnp.float32)
    receiver_counts = present * (present @ jnp.asarray(links, present.dtype))
    messages = worker.sum(jnp.where(is_triggered, receiver_counts[worker.index()], 0.0))
    return (messages / jnp.maximum(receiver_counts.sum(), 1e-9)).astype(jnp.float32)


def _find_links(topology: Topology) -> np.ndarray:
    """Which workers listen to which in any round: bool [W, W], row = receiver."""
    links = np.zeros((topology.size, topology.size), bool)
    for graph in topology.rounds:
        links[graph.receivers, graph.senders] = True
    return links


def _distance(x: Params, y: Params) -> jax.Array:
    """The Euclidean distance of two pytrees, in at least float32."""

    def sum_squares(a: jax.Array, b: jax.Array) -> jax.Array:
        wide = worker.accumulation_dtype(a.dtype)
        return jnp.sum(jnp.square(a.astype(wide) - b.astype(wide)))

    squares = jax.tree.leaves(jax.tree.map(sum_squares, x, y))
    return jnp.sqrt(sum(squares[1:], start=squares[0]))
