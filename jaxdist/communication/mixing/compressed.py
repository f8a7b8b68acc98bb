"""Compressed exchanges with neighbors."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.communication.mixing.compensated import Sum, round_product, split, zero_sum
from jaxdist.communication.mixing.exact import flow
from jaxdist.communication.mixing.rounds import check_size, given_weights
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
    private = key if compressor.route == "sum" else jax.random.fold_in(key, worker.index())
    payloads = encode_leaves(compressor, private, tree)

    def decoded(payloads: PyTree) -> PyTree:
        return jax.tree.map(round_product, decode_leaves(compressor, payloads, tree))

    sent = decoded(payloads)
    if topology.size == 1:
        return zero_sum(sent), sent
    rounds = [topology.permutations(t) for t in range(topology.period)]
    buffers, restore = buckets.pack(payloads, rounds=len(rounds))
    most = max(len(permutations.sources) for permutations in rounds)

    def received(sources: np.ndarray) -> Callable[[list[jax.Array]], list[list[jax.Array]]]:
        def of(buffers: list[jax.Array]) -> list[list[jax.Array]]:
            arrived = [worker.permute(buffers, source) for source in sources[1:]]
            idle = [[jnp.zeros_like(b) for b in buffers]] * (most - len(sources))
            return worker.vary(arrived + idle)

        return of

    # Only the permutes are inside the conditional, so that the program decodes once, not once for each round.
    branches = [received(permutations.sources) for permutations in rounds]
    now = step % len(rounds)
    arrived = branches[0](buffers) if len(rounds) == 1 else lax.switch(now, branches, buffers)
    gets, gives = np.zeros((2, len(rounds), most, topology.size))
    for t, permutations in enumerate(rounds):
        gets[t, : len(permutations.weights)] = permutations.weights
        gives[t, : len(permutations.weights)] = given_weights(
            permutations.sources, permutations.weights
        )
    mine = [jnp.asarray(table)[now, 1:, worker.index()] for table in (gets, gives)]
    terms = [sent, *(decoded(restore(b)) for b in arrived)]
    return split(lambda *x: flow(list(x), *map(list, mine), alike=topology.symmetric), *terms), sent
