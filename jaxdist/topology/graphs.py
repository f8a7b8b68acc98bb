"""Graphs with short paths: trees, stars, hypercubes, exponential, hierarchical and complete graphs.

All except `exponential` are undirected with Metropolis weights (see `rounds.metropolis`).
"""

from collections.abc import Callable

import numpy as np

from jaxdist.errors import Refused
from jaxdist.topology.base import Topology, check_count, check_graph, check_size, undirected
from jaxdist.topology.lattices import ring
from jaxdist.topology.rounds import shifts


def tree(n: int, *, branching: int = 2) -> Topology:
    """A balanced tree, filled level by level: the parent of worker i is (i − 1) // branching.

              0
            /   \\
          1       2
         / \\     /
        3   4   5

    Degree branching + 1 (a parent and the children). The spectral gap has no closed form; for the
    binary tree it approaches 1 / (4n) from above, because its two halves meet only in the root. A value
    crosses the tree in about 2 log₂ n steps.

    Args:
      n: number of workers.
      branching: number of children of each worker, fewer for the last ones; 1 gives a path.

    Returns:
      An undirected, doubly stochastic `Topology`; a tree, as RelaySGD needs.

    Raises:
      Refused: n or branching is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.tree(6).neighbors(0)
      ((1, 2), (0, 3, 4), (0, 5), (1,), (1,), (2,))

    References:
      Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data, NeurIPS 2021.
      arXiv:2110.04175
    """
    n = check_count("tree(8)", n)
    branching = check_count("tree(8, branching=2)", branching, what="a branching")
    children = np.arange(1, n)
    name = f"tree({n})" if branching == 2 else f"tree({n}, branching={branching})"
    return undirected(name, children, (children - 1) // branching, size=n)


def hypercube(n: int) -> Topology:
    """Two workers exchange if their numbers differ in one bit.

        2 --- 3        6 --- 7
        |     |   and  |     |   with an edge between corresponding corners
        0 --- 1        4 --- 5

    Degree d = log₂ n, weights 1/(d + 1). Spectral gap 2/(d + 1), and 1 for one worker.

    Args:
      n: number of workers, a power of two.

    Returns:
      An undirected, doubly stochastic `Topology`.

    Raises:
      Refused: n is not a power of two.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.hypercube(16), round(jd.topology.hypercube(16).spectral_gap, 12)
      (hypercube(16): 16 workers, degree 4, period 1, 0.4)
    """
    n = check_power_of_two("hypercube", n, instead="exponential")
    workers = np.arange(n)
    bits = 1 << np.arange(n.bit_length() - 1)
    others = workers ^ bits[:, None]
    return undirected(f"hypercube({n})", np.tile(workers, len(bits)), others.ravel(), size=n)


def star(n: int) -> Topology:
    """Every worker exchanges with worker 0 only.

            1
            |
        4 - 0 - 2
            |
            3

    The hub has degree n − 1; weights 1/n. Spectral gap 1/n for n ≥ 3 and 1 below. The graph mixes slowly,
    because the leaves keep almost all of their own value.

    Args:
      n: number of workers, including the hub.

    Returns:
      An undirected, doubly stochastic `Topology`; a tree, as RelaySGD needs.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.star(5)
      star(5): 5 workers, degree 4, period 1
    """
    n = check_count("star(8)", n)
    return undirected(f"star({n})", np.zeros(n - 1, int), np.arange(1, n), size=n)


def complete(n: int) -> Topology:
    """Every worker exchanges with all others: one round gives the exact mean.

        0 --- 1
        |  X  |
        3 --- 2

    Degree n − 1, weights 1/n. Spectral gap 1. Each worker sends n − 1 messages, where an all-reduce sends
    the equivalent of two. For training use `all_reduce`, which computes the same.

    Args:
      n: number of workers.

    Returns:
      An undirected, doubly stochastic `Topology`.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.complete(4).spectral_gap
      1.0
    """
    n = check_count("complete(8)", n)
    check_size("complete", workers=n, links=n * (n - 1))
    return Topology(f"complete({n})", (shifts(list(range(1, n)), size=n),))


def exponential(n: int) -> Topology:
    """Worker i receives from the workers i − 1, i − 2, i − 4, i − 8, ... (modulo n), for all hops below n.

        7 → 0   6 → 0   4 → 0      likewise for every worker (here n = 8)

    Degree d = ⌈log₂ n⌉, directed, weights 1/(d + 1). Spectral gap 2/(d + 1) for even n, and larger
    for odd n ≥ 3; 1 for one worker.

    Args:
      n: number of workers, any.

    Returns:
      A directed, doubly stochastic `Topology`.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.exponential(8)
      exponential(8): 8 workers, degree 3, period 1, directed
      >>> jd.topology.exponential(8).neighbors(0)[0]
      (4, 6, 7)

    References:
      Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training, NeurIPS
      2021. arXiv:2110.13363
    """
    n = check_count("exponential(8)", n)
    return Topology(f"exponential({n})", (shifts(hops_below(n), size=n),))


def hierarchical(
    groups: int,
    group_size: int,
    *,
    links: int = 1,
    between: Callable[[int], Topology] = ring,
) -> Topology:
    """Complete graphs within groups and few links between them, for hosts with fast links inside.

        0 --- 1          4 --- 5
        |  X  |          |  X  |        groups 0..3 and 4..7, complete inside,
        3 --- 2          7 --- 6        worker 0 linked to worker 4
        |                |
        +----------------+

    Worker w belongs to group w // group_size. The first `links` members of a group exchange with the members
    of equal rank in the neighboring groups, as given by `between`. Degree group_size − 1; for linked
    members the degree of `between` is added. No closed form for the spectral gap: for g groups in a ring it
    is at most links / group_size times that of `ring(g)`.

    Args:
      groups: number of groups.
      group_size: number of workers per group.
      links: number of members of each group that exchange with other groups, 1 .. group_size.
      between: function from the number of groups to the undirected graph between them; its weights are
        ignored.

    Returns:
      An undirected, doubly stochastic `Topology` of groups · group_size workers.

    Raises:
      Refused: a number is out of range, or `between` is directed or has several rounds.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.hierarchical(2, 4)
      hierarchical(2, 4): 8 workers, degree 4, period 1
      >>> jd.topology.hierarchical(2, 4).neighbors(0)[4]
      (0, 5, 6, 7)
    """
    example = "hierarchical(2, 4)"
    groups = check_count(example, groups, what="a number of groups")
    group_size = check_count(example, group_size, what="a group size")
    links = check_count("hierarchical(2, 4, links=1)", links, what="a number of links")
    if links > group_size:
        raise Refused(
            f"jd.topology.hierarchical was given links={links} for groups of {group_size} workers; "
            f"write links={group_size}"
        )
    check_size("hierarchical", workers=groups * group_size, links=groups * group_size**2)
    outside = check_graph("jd.topology.hierarchical", between(groups))
    at = np.arange(groups * group_size).reshape(groups, group_size)
    first, second = np.triu_indices(group_size, 1)
    a = np.concatenate([at[:, first].ravel(), at[outside.rounds[0].receivers, :links].ravel()])
    b = np.concatenate([at[:, second].ravel(), at[outside.rounds[0].senders, :links].ravel()])
    extra = "" if links == 1 else f", links={links}"
    extra += "" if between is ring else f", between={outside.name.split('(')[0]}"
    return undirected(f"hierarchical({groups}, {group_size}{extra})", a, b, size=at.size)


def hops_below(n: int) -> list[int]:
    """The powers of two below n. Uses integers, because a float logarithm is off by one for large n."""
    return [1 << k for k in range((n - 1).bit_length())]


def check_power_of_two(builder: str, n: int, *, instead: str) -> int:
    """Returns n if it is a power of two; else raises Refused with the nearest powers."""
    n = check_count(f"{builder}(8)", n)
    if n & (n - 1):
        below = 1 << (n.bit_length() - 1)
        raise Refused(
            f"jd.topology.{builder} needs a power of two and was given {n}; write "
            f"jd.topology.{builder}({below}) or jd.topology.{builder}({2 * below}), or "
            f"jd.topology.{instead}({n}), which takes any number"
        )
    return n
