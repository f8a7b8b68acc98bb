"""RelaySGD: messages are relayed along a tree, so that every worker gets the exact mean with a delay."""

from functools import partial, reduce
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import DTypeLike

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, apply, check_optimizer, local_init, size_bytes
from jaxdist.algorithms.decentralized.on_graph import on_graph
from jaxdist.algorithms.decentralized.topology_checks import check_topology
from jaxdist.algorithms.resize_rules import average_workers, convert_fields, keep_shared
from jaxdist.communication import mixing
from jaxdist.errors import Refused
from jaxdist.topology import Topology
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape


class RelayLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      messages: the last message from each neighbor, shaped like the parameters, in at least float32. The
        length is the degree of the tree; unused entries are zeros.
    """

    params: Params
    inner: PyTree
    messages: list[PyTree]


class Slots(NamedTuple):
    """The links of a tree as matchings, one for each slot; there are as many slots as the tree's degree.

    Attributes:
      partners: [slots, n], the neighbor of each worker in a slot; the worker itself if it has none.
      behind: [slots, n], how many workers a message from that neighbor sums up; 0 if there is no neighbor.
    """

    partners: np.ndarray
    behind: np.ndarray


def relay(inner: optax.GradientTransformation, tree: Topology) -> Algorithm:
    """RelaySGD: take a local step, relay sums of parameters along a tree, and average all of them.

    With h_i = x_i + u_i, u_i the update of `inner` for the gradient of worker i at x_i, n workers,
    and N_i the neighbors of i on the tree,

        m_{i->j}  = h_i + sum over k in N_i without j of m_{k->i} of the step before
        x_i'      = 1/n (h_i + sum over j in N_i of m_{j->i})

    A worker's h reaches its neighbors in the same step, and needs one more step for every further hop; until
    it arrives, x0 takes its place. So every worker gets the uniform mean over all workers, in which each
    value is as old as its path is long. The result does not depend on a spectral gap, and has no bias from
    non-IID data. The price is staleness: the learning rate has to decrease with the diameter of the tree. A
    `star`, or a `tree` with many branches, is best.

    Args:
      inner: the local optimizer. It sees one worker's gradients and never communicates; its state stays on
        the worker.
      tree: an undirected topology without cycles, such as `jd.topology.tree(8)`, `chain` or `star`.
        Its weights are not used.

    Returns:
      An `Algorithm`. Shared state: nothing. State of each worker: `RelayLocal`.

    Raises:
      Refused: `inner` is not an optax optimizer, or the topology is not a tree.

    Communication:
      Per step, every worker sends size(params) bytes for each slot, in at least float32, because a message
      is a sum over workers. The number of slots is the degree of the tree; in slots without a neighbor a
      worker sends to itself, which costs nothing. The readout is one all-reduce of size(params) bytes.

    Example:
      Five workers on a chain, each with its own target; all reach the mean:

      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> algorithm = jd.relay(optax.sgd(0.05), jd.topology.chain(5))
      >>> trainer = jd.execute(algorithm, loss, workers=5)
      >>> state = trainer.init(jnp.zeros(()))
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(5.0))
      >>> points = trainer.gradient_at(state)
      >>> print(f"mean {trainer.readout(state):.3f}, spread {points.max() - points.min():.3f}")
      mean 2.000, spread 0.000

    References:
      Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data, NeurIPS 2021.
      arXiv:2110.04175
    """
    check_optimizer("inner", inner)
    check_topology("relay", tree)
    links = sum(len(others) for others in tree.neighbors(0)) // 2
    # A topology is connected, so it is a tree if it has n - 1 links.
    if tree.directed or tree.period != 1 or links != tree.size - 1:
        raise Refused(
            f"relay needs a tree, {tree.size - 1} undirected links that do not vary, and was given {tree}; "
            f"write for example jd.topology.tree({tree.size}) or jd.topology.chain({tree.size})"
        )
    slots = _assign_slots(tree)

    def scale(params: Params, counts: np.ndarray) -> Params:
        return jax.tree.map(lambda x: upcast(x) * _get_own_entry(counts, upcast(x).dtype), params)

    def average(x: jax.Array, h: jax.Array, *messages: jax.Array) -> jax.Array:
        """1/n (h_i + sum_j m_{j->i}), in the dtype of x."""
        return (reduce(jnp.add, messages, h) / tree.size).astype(x.dtype)

    def init(params: Params) -> RelayLocal:
        # As if all workers had always sent x0, so that every message is a sum over all workers behind it.
        messages = [scale(params, counts) for counts in slots.behind]
        return RelayLocal(params, local_init(inner, params), messages)

    def update(grads: Params, local: RelayLocal, t: jax.Array, *, key, **loss_args) -> RelayLocal:
        x, inner_state = apply(inner, grads, local.inner, local.params, **loss_args)
        mixing.check_size(tree)

        h = upcast(x)
        messages = _relay_messages(tree, slots, h, local.messages)
        x = jax.tree.map(average, x, h, *messages)
        return RelayLocal(x, inner_state, messages)

    def bytes_per_step(params: Params, step: int) -> int:
        return len(slots.partners) * size_bytes(cached_eval_shape(upcast, params))

    resize = keep_shared(
        convert_fields(params=average_workers, inner=average_workers),
        "every worker continues from the workers' mean parameters and mean optimizer state, as if all "
        "workers had always sent these",
    )
    algorithm = on_graph("relay", tree, RelayLocal, init, update, resize=resize, inner=inner)
    return algorithm._replace(bytes_per_step=bytes_per_step)


def _relay_messages(
    tree: Topology, slots: Slots, h: Params, messages: list[PyTree]
) -> list[PyTree]:
    """The messages that arrive in this step: h plus the previous messages of the sender's other neighbors."""
    total = jax.tree.map(lambda h, *m: reduce(jnp.add, m, h), h, *messages)
    incoming = []
    for partners, from_partner in zip(slots.partners, messages, strict=True):
        outgoing = jax.tree.map(jnp.subtract, total, from_partner)
        incoming.append(mixing.pass_on(outgoing, partners))

    # Slots without a neighbor keep their zeros; if a message is lost, the previous one stays.
    arrivals = []
    for partners, counts in zip(slots.partners, slots.behind, strict=True):
        has_neighbor = _get_own_entry(counts > 0, bool)
        arrivals.append(has_neighbor & mixing.arrives(tree, partners))
    return [
        jax.tree.map(partial(jnp.where, has_arrived), new, old)
        for has_arrived, new, old in zip(arrivals, incoming, messages, strict=True)
    ]


def _get_own_entry(table: np.ndarray, dtype: DTypeLike | None) -> jax.Array:
    """This worker's entry of a table with one entry for each worker."""
    return jnp.asarray(table, dtype)[worker.index()]


def _assign_slots(tree: Topology) -> Slots:
    """Splits the links of a tree into matchings."""
    n = tree.size
    neighbors = tree.neighbors(0)

    # A breadth-first search from worker 0; `order` grows while it is read.
    order = [0]
    parent = {0: -1}
    for i in order:
        children = [j for j in neighbors[i] if j != parent[i]]
        parent |= dict.fromkeys(children, i)
        order += children

    subtree_sizes = np.ones(n, int)
    for i in reversed(order[1:]):
        subtree_sizes[parent[i]] += subtree_sizes[i]

    partners = np.tile(np.arange(n), (tree.degree, 1))
    behind = np.zeros((tree.degree, n), int)
    for i in order[1:]:
        j = parent[i]
        # Going down from the root, all slots of a new worker are free, so the parent's first free slot works.
        slot = int(np.flatnonzero(partners[:, j] == j)[0])
        partners[slot, [i, j]] = j, i
        behind[slot, [i, j]] = n - subtree_sizes[i], subtree_sizes[i]
    return Slots(partners, behind)
