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
      gets: the factors of the received arrays.
      senders: the workers that they come from, int32 ().
      gives: the factors with which the receivers weight its own arrays.
      receivers: the workers that receive them, int32 ().
    """

    self_weight: Factor
    gets: list[Factor]
    senders: list[jax.Array]
    gives: list[Factor]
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
    known: dict[bytes, int] = {}
    rounds, place = [], []
    for graph in topology.rounds:
        parts = (graph.receivers, graph.senders, graph.weights, graph.self_weights)
        key = b"".join(part.tobytes() for part in parts)
        if key not in known:
            known[key] = len(rounds)
            rounds.append(graph)
        place.append(known[key])
    return rounds, np.array(place, np.int32)


def links(graph: Round, self_weights: np.ndarray) -> Links:
    """The links of this worker in a round that is known while tracing."""
    sources, weights = graph.permutations
    targets, given = np.argsort(sources, axis=1), given_weights(sources, weights)
    factors = [_factor(row) for row in (self_weights, *weights[1:])]
    me = worker.index()
    senders = [jnp.asarray(source)[me] for source in sources[1:]]
    receivers = [
        (jnp.asarray(target)[me], _factor(row))
        for target, row in zip(targets[1:], given[1:], strict=True)
    ]
    return Links(
        factors[0], factors[1:], senders, [f for _, f in receivers], [i for i, _ in receivers]
    )


class Tables(NamedTuple):
    """The links of all workers in all distinct rounds, `[rounds, slots, workers]`; slot 0 is the identity.

    Attributes:
      source: the worker that each worker receives from.
      weight: the factor of the received arrays.
      target: the worker that receives from each worker.
      given: the factor that the receiver uses.
    """

    source: np.ndarray
    weight: np.ndarray
    target: np.ndarray
    given: np.ndarray

    def senders(self, at: jax.Array) -> list[jax.Array]:
        """The workers that this worker receives from in round `at`."""
        me = worker.index()
        return [jnp.asarray(self.source)[at, slot, me] for slot in range(1, self.slots)]

    def links(self, at: jax.Array, senders: list[jax.Array]) -> Links:
        """The links of this worker in round `at`."""
        me = worker.index()
        weight: list[Factor] = [
            jnp.asarray(self.weight)[at, slot, me] for slot in range(self.slots)
        ]
        receivers = [
            (jnp.asarray(self.target)[at, slot, me], jnp.asarray(self.given)[at, slot, me])
            for slot in range(1, self.slots)
        ]
        gives: list[Factor] = [f for _, f in receivers]
        return Links(weight[0], weight[1:], senders, gives, [i for i, _ in receivers])

    @property
    def slots(self) -> int:
        """The number of arrays that a worker combines, including its own."""
        return self.source.shape[1]


def tables(rounds: list[Round], self_weights: list[np.ndarray]) -> Tables:
    """The tables of some rounds, all padded to the largest number of permutations."""
    slots = max(len(graph.permutations.sources) for graph in rounds)
    padded = [
        _padded(graph, factors, slots) for graph, factors in zip(rounds, self_weights, strict=True)
    ]
    return Tables(*(np.stack(table) for table in zip(*padded, strict=True)))


def _padded(graph: Round, self_weights: np.ndarray, slots: int) -> tuple[np.ndarray, ...]:
    """Sources, weights, targets and given weights of a round, padded to `slots` permutations."""
    sources, weights = graph.permutations
    idle = slots - len(sources)
    source = np.vstack([sources, np.tile(sources[:1], (idle, 1))])
    weight = np.vstack([self_weights[None], weights[1:], np.zeros((idle, graph.size))])
    target = np.argsort(source, axis=1).astype(np.int32)
    return source, weight, target, given_weights(source, weight)


def given_weights(sources: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """The weight with which the receiver of each permutation multiplies a worker's arrays."""
    return np.take_along_axis(weights, np.argsort(sources, axis=1), axis=1)


def _factor(row: np.ndarray) -> Factor:
    """This worker's entry of a row of weights; a Python float if all workers have the same."""
    if (row == row[0]).all():
        return float(row[0])
    # Cast in NumPy: JAX may have cached the array with 64-bit types if it saw it with those enabled.
    return jnp.asarray(row.astype(jnp.result_type(float)))[worker.index()]
