"""`Topology`: a communication graph with mixing weights, fixed or varying over time."""

import operator
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.topology.connectivity import components, describe, strong_components
from jaxdist.topology.drawing import svg
from jaxdist.topology.rounds import Permutations, Round, metropolis, same_round
from jaxdist.topology.spectrum import second_modulus
from jaxdist.utils.arguments import check_integer

# Tolerance for the sum of a row or column, large enough for matrices computed in float32.
TOLERANCE = 1e-6
# A smaller spectral gap means that a topology does not converge in any realistic run.
LEAST_GAP = 1e-9


@dataclass(frozen=True, eq=False, repr=False)
class Topology:
    """A communication graph with mixing weights, fixed or varying over time.

    Step t uses round t modulo the period. Rounds are stored as edge lists, so that a schedule for thousands
    of workers is small. Derived values are computed at first use and cached. Two topologies are equal if
    their names and all their weights are equal.

    Attributes:
      name: the call that made the topology, for example `ring(8)`.
      rounds: the rounds of one period.

    Raises:
      Refused: the rounds have different sizes; neither rows nor columns sum to one; the graph is not
        connected over a period; or the workers never converge to a consensus.

    Example:
      >>> import jaxdist as jd
      >>> topology = jd.topology.ring(4)
      >>> topology
      ring(4): 4 workers, degree 2, period 1
      >>> topology.matrix(0).round(2).tolist()[0]
      [0.33, 0.33, 0.0, 0.33]
      >>> topology.permutations(0).sources.tolist()
      [[0, 1, 2, 3], [3, 0, 1, 2], [1, 2, 3, 0]]
    """

    name: str
    rounds: tuple[Round, ...]

    def __post_init__(self) -> None:
        check_sizes(self.name, self.rounds)
        check_sums(self.name, self.rounds)
        check_connected(self.name, self.rounds, balanced=self.stochastic == "doubly")
        if not all((graph.self_weights > 0).all() for graph in self.rounds):
            check_converges(self.name, self.rounds)

    def __repr__(self) -> str:
        kind = ", directed" if self.directed else ""
        if self.stochastic != "doubly":
            kind += f", {self.stochastic}-stochastic"
        plural = "" if self.size == 1 else "s"
        return (
            f"{self.name}: {self.size} worker{plural}, degree {self.degree}, "
            f"period {self.period}{kind}"
        )

    def _repr_svg_(self) -> str:
        """The image that notebooks show."""
        return svg(repr(self), self.rounds)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Topology)
            and (self.name, self.size, self.period) == (other.name, other.size, other.period)
            and all(map(same_round, self.rounds, other.rounds, strict=True))
        )

    def __hash__(self) -> int:
        return hash((self.name, self.size, self.period))

    @property
    def size(self) -> int:
        """Number of workers."""
        return self.rounds[0].size

    @property
    def period(self) -> int:
        """Number of steps after which the rounds repeat."""
        return len(self.rounds)

    def matrix(self, step: int = 0) -> np.ndarray:
        """The mixing matrix at a step, float64 [n, n], row = receiver, read-only."""
        return self._round(step).matrix

    def permutations(self, step: int = 0) -> Permutations:
        """The mixing matrix at a step as a sum of weighted full permutations, the identity first.

        Besides the identity there are as many permutations as the highest in- or out-degree of the round.
        They are cyclic shifts if that is possible with as few permutations; else they come from an edge
        coloring. Entries that only complete a permutation have weight 0.
        """
        return self._round(step).permutations

    def neighbors(self, step: int = 0) -> tuple[tuple[int, ...], ...]:
        """For each worker, the workers it receives from at a step, in ascending order."""
        graph = self._round(step)
        ends = np.searchsorted(graph.receivers, np.arange(self.size + 1)).tolist()
        senders = graph.senders.tolist()
        return tuple(tuple(senders[ends[i] : ends[i + 1]]) for i in range(self.size))

    @cached_property
    def degree(self) -> int:
        """The highest in-degree of any worker in any round."""
        return max(graph.degree for graph in self.rounds)

    @cached_property
    def directed(self) -> bool:
        """Whether some round has an edge without its reverse."""
        return any(graph.mirror is None for graph in self.rounds)

    @cached_property
    def symmetric(self) -> bool:
        """Whether the matrix of every round equals its transpose, to 1e-12."""
        return all(
            graph.mirror is not None
            and np.allclose(graph.weights[graph.mirror], graph.weights, rtol=0, atol=1e-12)
            for graph in self.rounds
        )

    @cached_property
    def stochastic(self) -> Literal["doubly", "row", "column"]:
        """Which sums are one: those of rows and columns, of rows only, or of columns only."""
        rows = all(_near_one(graph.row_sums) for graph in self.rounds)
        columns = all(_near_one(graph.column_sums) for graph in self.rounds)
        return "doubly" if rows and columns else "row" if rows else "column"

    @cached_property
    def spectral_gap(self) -> float:
        """The rate of consensus per step, from 0 (no consensus) to 1 (exact mean within a period).

        It is 1 - |lambda_2| ^ (1 / period), where lambda_2 is the eigenvalue of second largest modulus of
        the product of the matrices of one period, the first one applied first. 1 for one worker.

        Circulant rounds (ring, exponential, complete, one-peer exponential) are cheap at any size. Others
        need an eigenvalue decomposition, which takes minutes for several thousand workers.
        """
        return 1.0 - second_modulus(self.rounds) ** (1 / self.period)

    def _round(self, step: int) -> Round:
        return self.rounds[operator.index(step) % len(self.rounds)]


def undirected(name: str, a: np.ndarray, b: np.ndarray, *, size: int) -> Topology:
    """The topology with the undirected edges (a, b) and Metropolis weights."""
    return Topology(name, (metropolis(a, b, size=size),))


def check_count(
    example: str, value: Any, *, what: str = "a number of workers", least: int = 1
) -> int:
    """`check_integer` for a function of `jd.topology`, of which `example` is a valid call."""
    count = check_integer(f"topology.{example}", value, what=what, least=least)
    if what != "a seed":
        limit = limits.ROUNDS if what == "a number of rounds" else limits.WORKERS
        limits.check(limit, count, f"the topology {example.partition('(')[0]}")
    return count


def check_size(name: str, *, workers: int, links: float) -> None:
    """Rejects a topology with too many workers or links (over all rounds), before it is built."""
    limits.check(limits.WORKERS, workers, f"the topology {name}")
    limits.check(limits.LINKS, int(links), f"the topology {name} of {workers:,} workers")


def check_graph(builder: str, graph: Topology) -> Topology:
    """Returns the topology if it is an undirected graph with one round; else raises Refused."""
    if not isinstance(graph, Topology) or graph.directed or graph.period != 1:
        raise Refused(
            f"{builder} needs an undirected graph with one round and was given {graph!r}; "
            "write for example jd.topology.ring(8)"
        )
    return graph


def check_sizes(name: str, rounds: Sequence[Round]) -> None:
    """Rejects an empty schedule, and rounds for different numbers of workers."""
    if not rounds:
        raise Refused(f"{name} has no rounds; give at least one matrix, for example np.eye(1)")
    for step, graph in enumerate(rounds):
        if graph.size != rounds[0].size:
            raise Refused(
                f"{name}: round {step} is for {graph.size} workers and round 0 for {rounds[0].size}; "
                "give matrices of the same size"
            )


def check_sums(name: str, rounds: Sequence[Round]) -> None:
    """Rejects weights unless all rows sum to one in every round, or all columns do."""
    kinds = []
    for step, graph in enumerate(rounds):
        rows, columns = _near_one(graph.row_sums), _near_one(graph.column_sums)
        if not rows and not columns:
            i, j = _worst(graph.row_sums), _worst(graph.column_sums)
            raise Refused(
                f"{name}: row {i} of round {step} sums to {graph.row_sums[i]:.9g} and column {j} to "
                f"{graph.column_sums[j]:.9g}: expected that all rows or all columns sum to 1 (within "
                f"{TOLERANCE:g}); write matrix / matrix.sum(axis=1, keepdims=True), or axis=0 for "
                "push-sum"
            )
        kinds.append((rows, columns))
    if not any(all(kind[side] for kind in kinds) for side in (0, 1)):
        by_rows, by_columns = kinds.index((True, False)), kinds.index((False, True))
        raise Refused(
            f"{name}: in round {by_rows} only the rows sum to 1 and in round {by_columns} only the columns, "
            "but no algorithm can use both; transpose one of them, with matrix.T"
        )


def check_connected(name: str, rounds: Sequence[Round], *, balanced: bool) -> None:
    """Rejects a topology that is not connected over a period."""
    size = rounds[0].size
    receivers = np.concatenate([graph.receivers for graph in rounds])
    senders = np.concatenate([graph.senders for graph in rounds])
    labels, fix = components(receivers, senders, size=size), "join them by one more edge"
    # If rows and columns both sum to one, as much weight flows into any set of workers as out of it. Then
    # weak connectivity implies strong connectivity.
    if not labels.any() and not balanced:
        labels = strong_components(senders, receivers, size=size)
        fix = "add edges so that every worker reaches every other"
    if labels.any():
        raise Refused(
            f"{name} has {len(np.unique(labels))} groups that are not connected over its "
            f"{_count(len(rounds), 'round')}: {describe(labels)}; {fix}, "
            f"or write jd.topology.ring({size})"
        )


def check_converges(name: str, rounds: Sequence[Round]) -> None:
    """Rejects weights that never reach consensus, such as those of an even ring without self weights."""
    second = second_modulus(rounds)
    if 1 - second ** (1 / len(rounds)) > LEAST_GAP:
        return
    size, period = rounds[0].size, len(rounds)
    raise Refused(
        f"{name} never converges: the second largest eigenvalue over its {_count(period, 'round')} "
        f"has modulus {second:.9f}: expected less than 1; add self weights, with "
        f"0.5 * np.eye({size}) + 0.5 * matrix"
    )


def _near_one(sums: np.ndarray) -> bool:
    return bool((np.abs(sums - 1) <= TOLERANCE).all())


def _worst(sums: np.ndarray) -> int:
    return int(np.abs(sums - 1).argmax())


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" + ("" if number == 1 else "s")
