"""Custom topologies, from mixing matrices or networkx graphs."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from jaxdist.errors import Refused
from jaxdist.topology.base import Topology, undirected
from jaxdist.topology.rounds import Round, round_of


def from_matrix(matrix: ArrayLike | Sequence[ArrayLike], *, name: str = "from_matrix") -> Topology:
    """A topology from a mixing matrix, or from a sequence of matrices that are used in turn.

        W = ⎡ 1/2  1/2   0  ⎤     rows are receivers: worker 0 keeps half of its own value
            ⎢  0   1/2  1/2 ⎥     and adds half of worker 1's
            ⎣ 1/2   0   1/2 ⎦

    `.stochastic` records which sums are one: rows and columns ("doubly", which preserves the mean, as gossip
    needs), columns only ("column", for push-sum) or rows only ("row": consensus, but not on the mean).

    Weights are used unchanged, in float64. Sums may be off by 1e-6, as in matrices computed in float32; the
    mean then drifts by as much per step.

    Args:
      matrix: [n, n] non-negative, or [rounds, n, n], or a sequence of [n, n].
      name: name for messages and printing.

    Returns:
      A `Topology`. Nothing is sent where the matrix is 0.

    Raises:
      Refused: a matrix is not square, or has a negative or non-finite entry; matrices have different sizes;
        neither rows nor columns sum to one; the graph is not connected; or the workers never reach consensus.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.from_matrix([[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]], name="cycle")
      cycle: 3 workers, degree 1, period 1, directed
      >>> jd.topology.from_matrix([[1, 0.5], [0, 0.5]])
      Traceback (most recent call last):
      jaxdist.Refused: from_matrix has 2 groups that are not connected ...
    """
    return Topology(
        name, tuple(_round(name, step, dense) for step, dense in enumerate(_matrices(name, matrix)))
    )


def from_networkx(graph: Any, *, name: str = "from_networkx") -> Topology:
    """A topology from a networkx graph. jaxdist does not import networkx.

        Graph     a --- b      a and b exchange; Metropolis weights, doubly stochastic
        DiGraph   a --> b      a sends to b. Every worker splits its value into equal parts, one for itself
                               and one for each receiver: column-stochastic, for push-sum (doubly
                               stochastic if in- and out-degrees are all equal)

    Self-loops are ignored, because a worker always keeps a part of its value. Parallel edges count once. Edge
    attributes such as "weight" are ignored; for custom weights use `from_matrix`.

    Args:
      graph: a Graph, DiGraph, MultiGraph or MultiDiGraph. If its nodes are the numbers 0 .. n - 1, they are
        the workers; otherwise the workers are the nodes in the order of `graph.nodes`.
      name: name for messages and printing.

    Returns:
      A `Topology`.

    Raises:
      Refused: not a networkx graph, no nodes, or not connected.

    Example:
      >>> import jaxdist as jd
      >>> import networkx as nx
      >>> jd.topology.from_networkx(nx.petersen_graph(), name="petersen")
      petersen: 10 workers, degree 3, period 1
      >>> jd.topology.from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])).stochastic
      'column'
    """
    if not all(hasattr(graph, method) for method in ("nodes", "edges", "is_directed")):
        raise Refused(
            f"jd.topology.from_networkx needs a networkx graph and was given {graph!r}; write for "
            "example jd.topology.from_networkx(networkx.petersen_graph())"
        )
    nodes = list(graph.nodes)
    n = len(nodes)
    if not n:
        raise Refused(
            f"{name} has no nodes: expected at least one worker; add nodes with "
            "graph.add_nodes_from(range(8))"
        )
    if set(nodes) == set(range(n)):
        nodes = range(n)
    number = {node: worker for worker, node in enumerate(nodes)}
    ends = np.array([(number[u], number[v]) for u, v, *_ in graph.edges], np.int64).reshape(-1, 2)
    if not graph.is_directed():
        return undirected(name, ends[:, 0], ends[:, 1], size=n)
    ends = ends[ends[:, 0] != ends[:, 1]]
    senders, receivers = np.divmod(np.unique(ends[:, 0] * n + ends[:, 1]), n)
    part = 1 / (1 + np.bincount(senders, minlength=n))
    return Topology(name, (round_of(receivers, senders, part[senders], part),))


def _matrices(name: str, matrix: ArrayLike | Sequence[ArrayLike]) -> list[np.ndarray]:
    """The rounds' matrices, each square."""
    # Convert the matrices one by one: matrices of different sizes form no array, and are rejected later.
    try:
        if isinstance(matrix, list | tuple) and np.ndim(matrix[0]) == 2:
            rounds = [np.array(square, np.float64) for square in matrix]
        else:
            rounds = [np.array(matrix, np.float64)]
    except (IndexError, TypeError, ValueError) as error:
        raise Refused(
            f"{name} was given {matrix!r:.60}: expected a square matrix of numbers, row = receiver; "
            "write for example [[0.5, 0.5], [0.5, 0.5]]"
        ) from error
    if rounds[0].ndim == 3:
        rounds = list(rounds[0])
    for step, dense in enumerate(rounds):
        if dense.ndim != 2 or dense.shape[0] != dense.shape[1] or not dense.size:
            raise Refused(
                f"{name}: round {step} has the shape {dense.shape}: expected a square matrix [n, n], "
                "row = receiver; write for example [[0.5, 0.5], [0.5, 0.5]]"
            )
    return rounds


def _round(name: str, step: int, dense: np.ndarray) -> Round:
    wrong = np.argwhere(~(np.isfinite(dense) & (dense >= 0)))
    if len(wrong):
        i, j = wrong[0]
        value = dense[i, j]
        fix = (
            "np.maximum(matrix, 0) if this is a rounding error"
            if np.isfinite(value)
            else "0 where nothing is sent"
        )
        raise Refused(
            f"{name}: entry [{i}, {j}] of round {step} is {value:g}: expected a weight ≥ 0; "
            f"write {fix}"
        )
    receivers, senders = np.nonzero(dense)
    others = receivers != senders
    receivers, senders = receivers[others], senders[others]
    return round_of(receivers, senders, dense[receivers, senders], dense.diagonal())
