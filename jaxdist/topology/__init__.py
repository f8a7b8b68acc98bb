"""Communication graphs and their mixing weights, as immutable NumPy values; independent of JAX."""

from collections.abc import Callable

from jaxdist.topology.base import Topology as Topology
from jaxdist.topology.base_k import base_k as base_k
from jaxdist.topology.custom import from_matrix as from_matrix
from jaxdist.topology.custom import from_networkx as from_networkx
from jaxdist.topology.graphs import complete as complete
from jaxdist.topology.graphs import exponential as exponential
from jaxdist.topology.graphs import hierarchical as hierarchical
from jaxdist.topology.graphs import hypercube as hypercube
from jaxdist.topology.graphs import star as star
from jaxdist.topology.graphs import tree as tree
from jaxdist.topology.lattices import chain as chain
from jaxdist.topology.lattices import grid as grid
from jaxdist.topology.lattices import path as path
from jaxdist.topology.lattices import ring as ring
from jaxdist.topology.lattices import torus as torus
from jaxdist.topology.matcha import matcha as matcha
from jaxdist.topology.random_graphs import erdos_renyi as erdos_renyi
from jaxdist.topology.random_graphs import random_regular as random_regular
from jaxdist.topology.rounds import Permutations as Permutations
from jaxdist.topology.rounds import Round as Round
from jaxdist.topology.schedules import one_peer_exponential as one_peer_exponential
from jaxdist.topology.schedules import one_peer_hypercube as one_peer_hypercube
from jaxdist.topology.schedules import random_matching as random_matching

__all__ = [
    "Permutations",
    "Round",
    "Topology",
    "base_k",
    "chain",
    "complete",
    "erdos_renyi",
    "exponential",
    "from_matrix",
    "from_networkx",
    "grid",
    "hierarchical",
    "hypercube",
    "matcha",
    "one_peer_exponential",
    "one_peer_hypercube",
    "path",
    "random_matching",
    "random_regular",
    "ring",
    "sides",
    "star",
    "torus",
    "tree",
]


def sides(n: int) -> tuple[int, int]:
    """The rows and columns of the rectangle of n workers that is closest to a square.

    Args:
      n: number of workers.

    Returns:
      Rows and columns with rows · columns = n and rows ≤ columns; (1, n) for a prime.

    Example:
      >>> sides(12), sides(7)
      ((3, 4), (1, 7))
    """
    rows = int(n**0.5)
    while n % rows:
        rows -= 1
    return rows, n // rows


# By name, a function from n to a topology of n workers, for tests of all topologies. All take any n ≥ 1
# except the two hypercubes, which need a power of two.
CATALOGUE: dict[str, Callable[[int], Topology]] = {
    "ring": ring,
    "path": path,
    "chain": chain,
    "grid": lambda n: grid(*sides(n)),
    "torus": lambda n: torus(*sides(n)),
    "tree": tree,
    "star": star,
    "complete": complete,
    "hypercube": hypercube,
    "exponential": exponential,
    "hierarchical": lambda n: hierarchical(*sides(n)),
    "random_regular": lambda n: random_regular(n, min(n - 1, 4), seed=0),
    "erdos_renyi": lambda n: erdos_renyi(n, 0.6 if n < 12 else 8 / n, seed=0),
    "one_peer_exponential": one_peer_exponential,
    "one_peer_hypercube": one_peer_hypercube,
    "random_matching": lambda n: random_matching(n, 8, seed=0),
    "matcha": lambda n: matcha(ring(n), 0.5, seed=0, rounds=8),
    "base_k": lambda n: base_k(n, 2),
}
