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


def without_lost(links: Links, now: faults.Masks, topology: Topology, keeps: Keeps | None) -> Links:
    """The links of a round after removing lost messages.

    Args:
      links: the links of this worker without faults.
      now: the lost messages, and the workers that have dropped out.
      topology: the topology of the round.
      keeps: whose self weight grows by the weight of a lost message; None: nobody's.
    """
    if now.alive is None and now.dropped is None:
        return links
    me = worker.index()
    ups = [_is_link_up(now, topology, me, sender) for sender in links.senders]
    heard = [_is_link_up(now, topology, receiver, me) for receiver in links.receivers]
    lost = []
    if keeps == "receiver":
        lost = [jnp.where(up, 0.0, f) for up, f in zip(ups, links.gets, strict=True)]
    elif keeps == "sender":
        lost = [jnp.where(up, 0.0, f) for up, f in zip(heard, links.gives, strict=True)]
    gets = [jnp.where(up, f, 0.0) for up, f in zip(ups, links.gets, strict=True)]
    gives = [jnp.where(up, f, 0.0) for up, f in zip(heard, links.gives, strict=True)]
    self_weight = reduce(jnp.add, lost, jnp.asarray(links.self_weight))
    return links._replace(self_weight=self_weight, gets=gets, gives=gives)


def arrives(topology: Topology, source: np.ndarray) -> jax.Array:
    """Whether the message from worker `source[i]` to this worker `i` arrives at this step."""
    now = faults.current()
    check_survivors(topology, now.gone)
    faults.refuse_away(
        "every worker relays the messages of the workers behind it",
        "write jd.gossip(optimizer, topology), or faults that lose messages only: "
        "jd.faults.link_loss(0.01, seed=0)",
    )
    me = worker.index()
    return _is_link_up(now, topology, me, jnp.asarray(source)[me])


def check_survivors(topology: Topology, gone: frozenset[int]) -> None:
    """Rejects a topology that is disconnected without the workers that never come back."""
    if not gone:
        return
    receivers = np.concatenate([graph.receivers for graph in topology.rounds])
    senders = np.concatenate([graph.senders for graph in topology.rounds])
    left = ~(np.isin(receivers, list(gone)) | np.isin(senders, list(gone)))
    labels = components(receivers[left], senders[left], size=topology.size)
    labels = np.delete(labels, list(gone))
    if len(np.unique(labels)) > 1:
        raise Refused(
            f"without the workers {sorted(gone)}, which never come back, {topology.name} splits into "
            f"{len(np.unique(labels))} disconnected groups; give a topology with more links, for example "
            f"jd.topology.exponential({topology.size}), or a stop to jd.faults.workers_lost"
        )


def _is_link_up(
    now: faults.Masks, topology: Topology, receiver: jax.Array, sender: jax.Array
) -> jax.Array:
    """Whether a message between two workers arrives."""
    up = jnp.bool_(True)
    if now.alive is not None:
        up = now.alive[receiver] & now.alive[sender]
    if now.dropped is not None:
        up = up & ~now.dropped[receiver, sender]
        if topology.symmetric:
            up = up & ~now.dropped[sender, receiver]
    return up
