"""Mixing with lost messages: which worker gets their weight, and which faults are rejected."""

from functools import reduce
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.communication.mixing.rounds import Links
from jaxdist.errors import Refused
from jaxdist.simulation import faults
from jaxdist.topology import Topology
from jaxdist.topology.connectivity import components

Keeps = Literal["receiver", "sender"]


def remove_lost_links(
    links: Links, masks: faults.Masks, topology: Topology, keeps: Keeps | None
) -> Links:
    """The links of a round after removing lost messages.

    Args:
      links: the links of this worker without faults.
      masks: the lost messages, and the workers that have dropped out.
      topology: the topology of the round.
      keeps: whose self weight grows by the weight of a lost message; None: nobody's.
    """
    if masks.alive is None and masks.dropped is None:
        return links

    me = worker.index()
    incoming_up = [_is_link_up(masks, topology, me, sender) for sender in links.senders]
    outgoing_up = [_is_link_up(masks, topology, receiver, me) for receiver in links.receivers]

    lost = []
    if keeps == "receiver":
        lost = [
            jnp.where(is_up, 0.0, w) for is_up, w in zip(incoming_up, links.in_weights, strict=True)
        ]
    elif keeps == "sender":
        lost = [
            jnp.where(is_up, 0.0, w)
            for is_up, w in zip(outgoing_up, links.out_weights, strict=True)
        ]

    in_weights = [
        jnp.where(is_up, w, 0.0) for is_up, w in zip(incoming_up, links.in_weights, strict=True)
    ]
    out_weights = [
        jnp.where(is_up, w, 0.0) for is_up, w in zip(outgoing_up, links.out_weights, strict=True)
    ]
    self_weight = reduce(jnp.add, lost, jnp.asarray(links.self_weight))
    return links._replace(self_weight=self_weight, in_weights=in_weights, out_weights=out_weights)


def arrives(topology: Topology, source: np.ndarray) -> jax.Array:
    """Whether the message from worker `source[i]` to this worker `i` arrives at this step."""
    masks = faults.current()
    check_survivors(topology, masks.gone)
    faults.refuse_away(
        "every worker relays the messages of the workers behind it",
        "write jd.gossip(optimizer, topology), or faults that lose messages only: "
        "jd.faults.link_loss(0.01, seed=0)",
    )
    me = worker.index()
    return _is_link_up(masks, topology, me, jnp.asarray(source)[me])


def check_survivors(topology: Topology, gone: frozenset[int]) -> None:
    """Rejects a topology that is disconnected without the workers that never come back."""
    if not gone:
        return
    receivers = np.concatenate([graph.receivers for graph in topology.rounds])
    senders = np.concatenate([graph.senders for graph in topology.rounds])
    survives = ~(np.isin(receivers, list(gone)) | np.isin(senders, list(gone)))
    labels = components(receivers[survives], senders[survives], size=topology.size)
    labels = np.delete(labels, list(gone))
    if len(np.unique(labels)) > 1:
        raise Refused(
            f"without the workers {sorted(gone)}, which never come back, {topology.name} splits into "
            f"{len(np.unique(labels))} disconnected groups; give a topology with more links, for example "
            f"jd.topology.exponential({topology.size}), or a stop to jd.faults.workers_lost"
        )


def _is_link_up(
    masks: faults.Masks, topology: Topology, receiver: jax.Array, sender: jax.Array
) -> jax.Array:
    """Whether a message between two workers arrives."""
    is_up = jnp.bool_(True)
    if masks.alive is not None:
        is_up = masks.alive[receiver] & masks.alive[sender]
    if masks.dropped is not None:
        is_up = is_up & ~masks.dropped[receiver, sender]
        if topology.symmetric:
            is_up = is_up & ~masks.dropped[sender, receiver]
    return is_up
