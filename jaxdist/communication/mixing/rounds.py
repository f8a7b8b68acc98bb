"""The distinct rounds of a topology, and this worker's links in each."""

from functools import lru_cache
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.errors import Refused
from jaxdist.topology import Round, Topology

Factor = float | jax.Array

# Every distinct round is a branch of the program. With a thousand of them compilation took minutes.
MOST_BRANCHES = 128


class Links(NamedTuple):
    """The links of this worker in a round, in the order of the round's permutations.

    Attributes:
      self_weight: the factor of its own arrays.
      in_weights: the factors of the received arrays.
      senders: the workers that they come from, int32 ().
      out_weights: the factors with which the receivers weight its own arrays.
      receivers: the workers that receive them, int32 ().
    """

    self_weight: Factor
    in_weights: list[Factor]
    senders: list[jax.Array]
    out_weights: list[Factor]
    receivers: list[jax.Array]


def check_size(topology: Topology) -> None:
    """Rejects a topology for another number of workers. Called while tracing."""
    if topology.size != worker.count():
        raise Refused(
            f"{topology.name} connects {topology.size} workers and the run has {worker.count()}; "
            f"give a topology of size {worker.count()}, or workers={topology.size} to jd.execute"
        )


def gathers(topology: Topology) -> bool:
    """Whether a topology has so many distinct rounds that `mix` uses one all-gather instead of branches."""
    if len(topology.rounds) <= MOST_BRANCHES:  # The cache compares whole topologies, for each step.
        return False
    return len(distinct_rounds(topology)[0]) > MOST_BRANCHES


@lru_cache(maxsize=64)
def distinct_rounds(topology: Topology) -> tuple[list[Round], np.ndarray]:
    """The distinct rounds of a topology, and the index of the round that each step of the period uses."""
    index_by_key: dict[bytes, int] = {}
    rounds = []
    indices = []
    for graph in topology.rounds:
        parts = (graph.receivers, graph.senders, graph.weights, graph.self_weights)
        key = b"".join(part.tobytes() for part in parts)
        if key not in index_by_key:
            index_by_key[key] = len(rounds)
            rounds.append(graph)
        indices.append(index_by_key[key])
    return rounds, np.array(indices, np.int32)


def links(graph: Round, self_weights: np.ndarray) -> Links:
    """The links of this worker in a round that is known while tracing."""
    sources, weights = graph.permutations
    targets = np.argsort(sources, axis=1)
    out_table = compute_out_weights(sources, weights)

    # Permutation 0 is the identity.
    self_weight = _get_own_factor(self_weights)
    in_weights = [_get_own_factor(row) for row in weights[1:]]
    me = worker.index()
    senders = [jnp.asarray(source)[me] for source in sources[1:]]

    receivers = []
    out_weights = []
    for target, row in zip(targets[1:], out_table[1:], strict=True):
        receivers.append(jnp.asarray(target)[me])
        out_weights.append(_get_own_factor(row))
    return Links(self_weight, in_weights, senders, out_weights, receivers)


class Tables(NamedTuple):
    """The links of all workers in all distinct rounds, `[rounds, slots, workers]`; slot 0 is the identity.

    Attributes:
      source: the worker that each worker receives from.
      weight: the factor of the received arrays.
      target: the worker that receives from each worker.
      out_weight: the factor that the receiver uses.
    """

    source: np.ndarray
    weight: np.ndarray
    target: np.ndarray
    out_weight: np.ndarray

    def senders(self, round_index: jax.Array) -> list[jax.Array]:
        """The workers that this worker receives from in a round."""
        me = worker.index()
        return [jnp.asarray(self.source)[round_index, slot, me] for slot in range(1, self.slots)]

    def links(self, round_index: jax.Array, senders: list[jax.Array]) -> Links:
        """The links of this worker in a round."""
        me = worker.index()
        weight: list[Factor] = [
            jnp.asarray(self.weight)[round_index, slot, me] for slot in range(self.slots)
        ]

        receivers = []
        out_weights = []
        for slot in range(1, self.slots):
            receivers.append(jnp.asarray(self.target)[round_index, slot, me])
            out_weights.append(jnp.asarray(self.out_weight)[round_index, slot, me])
        return Links(weight[0], weight[1:], senders, out_weights, receivers)

    @property
    def slots(self) -> int:
        """The number of arrays that a worker combines, including its own."""
        return self.source.shape[1]


def build_tables(rounds: list[Round], self_weights: list[np.ndarray]) -> Tables:
    """The tables of some rounds, all padded to the largest number of permutations."""
    slots = max(len(graph.permutations.sources) for graph in rounds)
    padded = [
        _pad_round(graph, factors, slots)
        for graph, factors in zip(rounds, self_weights, strict=True)
    ]
    return Tables(*(np.stack(table) for table in zip(*padded, strict=True)))


def _pad_round(graph: Round, self_weights: np.ndarray, slots: int) -> tuple[np.ndarray, ...]:
    """Sources, weights, targets and given weights of a round, padded to `slots` permutations."""
    sources, weights = graph.permutations
    idle = slots - len(sources)
    source = np.vstack([sources, np.tile(sources[:1], (idle, 1))])
    weight = np.vstack([self_weights[None], weights[1:], np.zeros((idle, graph.size))])
    target = np.argsort(source, axis=1).astype(np.int32)
    return source, weight, target, compute_out_weights(source, weight)


def compute_out_weights(sources: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """The weight with which the receiver of each permutation multiplies a worker's arrays."""
    return np.take_along_axis(weights, np.argsort(sources, axis=1), axis=1)


def _get_own_factor(row: np.ndarray) -> Factor:
    """This worker's entry of a row of weights; a Python float if all workers have the same."""
    if (row == row[0]).all():
        return float(row[0])
    # Cast in NumPy: JAX may have cached the array with 64-bit types if it saw it with those enabled.
    return jnp.asarray(row.astype(jnp.result_type(float)))[worker.index()]
