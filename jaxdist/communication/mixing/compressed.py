"""Compressed exchanges with neighbors."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.communication.mixing.compensated import Sum, map_to_sum, round_product, zero_sum
from jaxdist.communication.mixing.exact import compute_flow
from jaxdist.communication.mixing.rounds import check_size, compute_out_weights
from jaxdist.compress.base import Compressor, decode_leaves, encode_leaves
from jaxdist.simulation import faults
from jaxdist.topology import Topology
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets


def change_compressed(
    tree: PyTree, topology: Topology, step: jax.Array, *, compressor: Compressor, key: jax.Array
) -> tuple[Sum, PyTree]:
    """`change` for the decoded payloads of this worker and its neighbors, and the decoded payload itself.

        sum_j W(step)_ij C(x_j) - C(x_i), and C(x_i)

    Args:
      tree: this worker's arrays, floating point. Every leaf is compressed separately.
      topology: the communication graph; the columns of its matrix sum to one.
      step: the shared step; it selects the round.
      compressor: compresses the messages.
      key: the same for every worker. Workers draw independently, except for compressors with route `sum`,
        for which all workers make the same draws.

    Returns:
      A `Sum` of pytrees like `tree`, and a pytree like `tree`; both are this worker's own.

    Communication:
      Payloads only: compressor.bytes(tree) for each permutation of the round except the identity. Small
      leaves are sent together.
    """
    faults.refuse_any(
        "with a lost payload the copies of a worker would no longer agree",
        "leave the compressor out, or write jd.gossip(optimizer, topology), which sends full arrays",
    )
    check_size(topology)

    if compressor.route != "sum":
        key = jax.random.fold_in(key, worker.index())
    payloads = encode_leaves(compressor, key, tree)

    def decode(payloads: PyTree) -> PyTree:
        return jax.tree.map(round_product, decode_leaves(compressor, payloads, tree))

    sent = decode(payloads)
    if topology.size == 1:
        return zero_sum(sent), sent

    rounds = [topology.permutations(t) for t in range(topology.period)]
    buffers, unpack = buckets.pack(payloads, rounds=len(rounds))
    slots = max(len(permutations.sources) for permutations in rounds)

    def receive(sources: np.ndarray, buffers: list[jax.Array]) -> list[list[jax.Array]]:
        arrived = [worker.permute(buffers, source) for source in sources[1:]]
        zeros = [jnp.zeros_like(buffer) for buffer in buffers]
        return worker.vary(arrived + [zeros] * (slots - len(sources)))

    # Only the permutes are inside the conditional, so that the program decodes once, not once for each round.
    branches = [partial(receive, permutations.sources) for permutations in rounds]
    branch = step % len(rounds)
    arrived = branches[0](buffers) if len(rounds) == 1 else lax.switch(branch, branches, buffers)

    in_table = np.zeros((len(rounds), slots, topology.size))
    out_table = np.zeros_like(in_table)
    for t, (sources, weights) in enumerate(rounds):
        in_table[t, : len(weights)] = weights
        out_table[t, : len(weights)] = compute_out_weights(sources, weights)
    in_weights = jnp.asarray(in_table)[branch, 1:, worker.index()]
    out_weights = jnp.asarray(out_table)[branch, 1:, worker.index()]

    def combine(*arrays: jax.Array) -> tuple[jax.Array, jax.Array]:
        return compute_flow(
            list(arrays), list(in_weights), list(out_weights), is_symmetric=topology.symmetric
        )

    received = [decode(unpack(message)) for message in arrived]
    return map_to_sum(combine, sent, *received), sent
