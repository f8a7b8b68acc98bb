"""MATCHA: activates the matchings of a graph at random, the important ones more often.

Wang et al., MATCHA: Speeding Up Decentralized SGD via Matching Decomposition Sampling, 2019.
arXiv:1905.09435
"""

from collections.abc import Iterable
from itertools import pairwise

import numpy as np

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.topology.base import Topology, check_count, check_graph
from jaxdist.topology.connectivity import components
from jaxdist.topology.rounds import metropolis
from jaxdist.utils.arguments import is_share

# Number of schedules to draw before the budget is rejected as too small.
MOST_DRAWS = 1000


def matcha(graph: Topology, budget: float, seed: int = 0, *, rounds: int = 16) -> Topology:
    """A random part of a graph's links in each round, which uses bottleneck links most often.

        0 --- 1       round 0:  0 --- 1     round 1:  0     1     ...
        | \\   |                                       | \\
        3     2                 3     2               3     2
                      (a path would be 3 - 0 - 2 - 1)

    The links of the graph, of degree d, are split into at most d + 1 matchings. In every round matching m is
    active with probability pₘ, independently. The probabilities maximize λ₂ of the expected graph's
    Laplacian, so that it mixes as fast as possible, under the constraint that their sum is budget times
    the number of matchings. A bridge between two halves of the graph thus gets a high probability.

    Degree at most d, about budget · d on average; period `rounds`. No closed form for the spectral gap.

    The schedule is drawn once, from the seed. If it does not connect all workers over a period, it is drawn
    again from the same stream, so that the same arguments always give the same schedule. In a round without
    active matchings no worker sends.

    The weights differ from the paper. There all links have the same weight α, and a worker's own weight may
    be negative; here each round has the Metropolis weights of its active links.

    Args:
      graph: the undirected graph, for example `random_regular(16, 4, seed=0)`.
      budget: mean fraction of matchings that are active, above 0 and at most 1. With 1 the result is the
        graph itself, in a single round.
      seed: seed of the draws.
      rounds: number of rounds before the schedule repeats. Each round is a branch of the compiled step: more
        rounds follow the probabilities more closely, but take longer to compile.

    Returns:
      An undirected, doubly stochastic `Topology`. Building it takes a hundred eigenvalue decompositions,
      which is practical for hundreds of workers, not thousands.

    Raises:
      Refused: the graph is directed or has several rounds, the budget is out of range, or none of 1000 drawn
        schedules connects all workers.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.matcha(jd.topology.ring(8), 0.5, seed=0)
      matcha(ring(8), 0.5, seed=0): 8 workers, degree 2, period 16

    References:
      Wang et al., MATCHA: Speeding Up Decentralized SGD via Matching Decomposition Sampling, 2019.
      arXiv:1905.09435
    """
    graph = check_graph("jd.topology.matcha", graph)
    limits.check(limits.DENSE_WORKERS, graph.size, "the topology matcha")
    example = "matcha(jd.topology.ring(8), 0.5, seed=0)"
    seed = check_count(example, seed, what="a seed", least=0)
    rounds = check_count(example[:-1] + ", rounds=16)", rounds, what="a number of rounds")
    if not is_share(budget):
        raise Refused(
            f"jd.topology.matcha needs a budget above 0 and at most 1 and was given {budget!r}; "
            f"write jd.topology.{example}"
        )
    name = f"matcha({graph.name}, {float(budget):g}, seed={seed})"
    every = matchings(graph)
    if budget == 1 or not every:
        return Topology(name, graph.rounds)
    likely = activation_probabilities(every, budget, size=graph.size)
    generator = np.random.default_rng(seed)
    for _ in range(MOST_DRAWS):
        active = generator.random((rounds, len(every))) < likely
        used = _union(every, np.any(active, axis=0).tolist())
        if not components(used[:, 0], used[:, 1], size=graph.size).any():
            drawn = [_union(every, row.tolist()) for row in active]
            return Topology(
                name, tuple(metropolis(p[:, 0], p[:, 1], size=graph.size) for p in drawn)
            )
    raise Refused(
        f"{name} does not connect all workers in rounds={rounds}, in any of {MOST_DRAWS} draws; "
        f"write rounds={max(16, 4 * rounds)}, or a budget of {min(1.0, 2 * budget):g}"
    )


def matchings(graph: Topology) -> list[np.ndarray]:
    """Splits the links of an undirected graph of degree d into at most d + 1 matchings.

    Args:
      graph: an undirected topology with one round.

    Returns:
      For each matching its pairs of workers, [pairs, 2]; a worker is in at most one pair of a matching.

    Example:
      >>> import jaxdist as jd
      >>> [pairs.tolist() for pairs in matchings(jd.topology.path(4))]
      [[[0, 1], [2, 3]], [[1, 2]]]

    References:
      Misra, Gries, A constructive proof of Vizing's theorem, Information Processing Letters 1992.
    """
    edges = graph.rounds[0]
    upper = edges.receivers < edges.senders
    at: list[dict[int, int]] = [{} for _ in range(graph.size)]  # at[worker][color] is the neighbor
    for u, v in zip(edges.receivers[upper].tolist(), edges.senders[upper].tolist(), strict=True):
        _color(at, u, v, colors=graph.degree + 1)
    classes: list[list[tuple[int, int]]] = [[] for _ in range(graph.degree + 1)]
    for u, neighbors in enumerate(at):
        for color, v in neighbors.items():
            if u < v:
                classes[color].append((u, v))
    return [np.array(pairs) for pairs in classes if pairs]


def activation_probabilities(every: list[np.ndarray], budget: float, *, size: int) -> np.ndarray:
    """The activation probabilities with which the expected graph mixes fastest.

    Maximizes λ₂(Σ pₘ Lₘ), which is concave in p, over 0 ≤ pₘ ≤ 1 and Σ pₘ = budget · (number of
    matchings), by a hundred steps of projected supergradient ascent from equal probabilities.

    Args:
      every: the matchings; Lₘ is the Laplacian of matching m.
      budget: mean of the probabilities.
      size: number of workers.

    Returns:
      A probability for each matching; λ₂ is at least that of equal probabilities.

    Example:
      >>> import jaxdist as jd
      >>> import networkx as nx
      >>> two_cliques_and_a_bridge = jd.topology.from_networkx(nx.barbell_graph(8, 0))
      >>> every = matchings(two_cliques_and_a_bridge)
      >>> every[-1].tolist()
      [[7, 8]]
      >>> activation_probabilities(every, 0.3, size=16).round(2).tolist()
      [0.2, 0.2, 0.2, 0.2, 0.2, 0.2, 0.2, 1.0]
    """
    best = current = np.full(len(every), float(budget))
    highest = -np.inf
    for step in range(100):
        laplacian = np.zeros((size, size))
        for pairs, p in zip(every, current, strict=True):
            a, b = pairs.T
            laplacian[a, b] -= p
            laplacian[b, a] -= p
        np.fill_diagonal(laplacian, -laplacian.sum(axis=1))
        values, vectors = np.linalg.eigh(laplacian)
        if values[1] > highest:
            highest, best = values[1], current
        # If lambda_2 is a multiple eigenvalue, average over all its eigenvectors. The mean is a supergradient
        # too, and does not depend on the basis that eigh returns.
        slow = vectors[:, 1:][:, values[1:] < values[1] + 1e-6]
        rise = np.array([((slow[p[:, 0]] - slow[p[:, 1]]) ** 2).sum() for p in every])
        rise /= max(float(np.linalg.norm(rise)), 1e-300)
        current = _projected(current + 0.3 * rise / np.sqrt(step + 1), total=budget * len(every))
    return best


def _projected(p: np.ndarray, *, total: float) -> np.ndarray:
    """The Euclidean projection onto points with entries in 0 .. 1 and the given sum."""
    low, high = p.min() - 1, p.max()
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if np.clip(p - middle, 0, 1).sum() > total else (low, middle)
    return np.clip(p - high, 0, 1)


def _union(every: list[np.ndarray], active: Iterable[bool]) -> np.ndarray:
    chosen = [pairs for pairs, on in zip(every, active, strict=True) if on]
    return np.concatenate([np.zeros((0, 2), int), *chosen])


def _color(at: list[dict[int, int]], u: int, v: int, *, colors: int) -> None:
    """Colors the new link u-v, and recolors other links if necessary (Misra and Gries)."""

    def free(worker: int) -> int:
        return next(c for c in range(colors) if c not in at[worker])

    def put(i: int, j: int, color: int) -> None:
        at[i][color], at[j][color] = j, i

    common = next((c for c in range(colors) if c not in at[u] and c not in at[v]), None)
    if common is not None:
        put(u, v, common)
        return
    # A fan is a sequence of neighbors of u. The color of each one's link to u is free at the one before it.
    fan, rest = [v], dict(at[u])
    while (color := next((c for c in rest if c not in at[fan[-1]]), None)) is not None:
        fan.append(rest.pop(color))
    c, d = free(u), free(fan[-1])
    # Swap c and d along the path from u, so that d becomes free at u.
    walk, wanted = [u], d
    while (other := at[walk[-1]].get(wanted)) is not None:
        walk.append(other)
        wanted = c + d - wanted
    links = list(pairwise(walk))
    for number, (i, j) in enumerate(links):
        color = d if number % 2 == 0 else c
        del at[i][color], at[j][color]
    for number, (i, j) in enumerate(links):
        put(i, j, c if number % 2 == 0 else d)
    # The swap may have broken the fan. Then d is free at the break: stop at the first neighbor where it is.
    color_of = {neighbor: color for color, neighbor in at[u].items()}
    last = 0
    while d in at[fan[last]]:
        last += 1
    for number in range(last):
        color = color_of[fan[number + 1]]
        del at[u][color], at[fan[number + 1]][color]
        put(u, fan[number], color)
    put(u, fan[last], d)
