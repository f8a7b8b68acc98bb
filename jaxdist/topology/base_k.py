"""The Base-(k+1) Graph: the exact mean in about 2 log n rounds, for any number of workers.

Takezawa et al., Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized
Learning via Finite-time Convergence, NeurIPS 2023. arXiv:2305.11420
"""

from collections.abc import Iterable
from functools import cache

import numpy as np

from jaxdist.topology.base import Topology, check_count, check_size
from jaxdist.topology.rounds import Round, exchange

# The links of one round: pairs (i, j) and the weight that i and j give each other.
Links = list[tuple[int, int, float]]


def base_k(n: int, k: int) -> Topology:
    """Exact averaging in finitely many rounds, for any number of workers and any degree k.

        n = 5 = 4 + 1, k = 1      round 0: 0-1 2-3 ·      average within the block of four
                                  round 1: 0-2 1-3 ·      now the block agrees
                                  round 2: 0-4 1-2 3 ·    0 and 4 with weight 4/5: 4 has the mean
                                  round 3: 0-1 2-3 ·      the block averages again, so that
                                  round 4: 0-2 1-3 ·      all its workers have the mean

    The product of the rounds' matrices is 11ᵀ/n: spectral gap 1. Degree at most k, and at most
    2 log_{k+1} n + 2 rounds, fewer if n has only prime factors up to k + 1 (log_{k+1} n if it is a
    power of k + 1). With k = 1 it does for any n what `one_peer_exponential` does for powers of two.

    Construction: write n in base k + 1 and split the workers into blocks of a (k + 1)ᵖ, one for each
    digit a. First all blocks compute their own means at the same time. Then each block, the largest
    first, exchanges with all smaller ones, with the weight that gives the smaller blocks the total mean
    and leaves the right sum in the larger one. That block then averages internally. If n = p · q and p
    has only prime factors up to k + 1, the construction can also run within p sets of q workers and then
    across the sets; the shorter schedule is used.

    Args:
      n: number of workers, any.
      k: maximum number of neighbors in a round.

    Returns:
      An undirected, doubly stochastic `Topology`; every round's matrix is symmetric.

    Raises:
      Refused: n or k is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.base_k(5, 1)
      base_k(5, 1): 5 workers, degree 1, period 5
      >>> jd.topology.base_k(25, 4).period, jd.topology.base_k(25, 4).spectral_gap
      (2, 1.0)

    References:
      Takezawa et al., Beyond Exponential Graph: Communication-Efficient Topologies for
      Decentralized Learning via Finite-time Convergence, NeurIPS 2023. arXiv:2305.11420
    """
    n = check_count("base_k(6, 1)", n)
    k = check_count("base_k(6, 1)", k, what="a number of neighbors k")
    check_size("base_k", workers=n, links=n * min(k, n - 1))
    schedule = _shortest(range(n), k) or [[]]
    return Topology(f"base_k({n}, {k})", tuple(_round(links, n) for links in schedule))


def _round(links: Links, n: int) -> Round:
    table = np.array(links, np.float64).reshape(-1, 3)
    return exchange(table[:, 0].astype(int), table[:, 1].astype(int), table[:, 2], size=n)


@cache
def _factors(n: int, k: int) -> tuple[int, ...] | None:
    """The shortest factorization of n into factors ≤ k + 1; None if n has a larger prime factor."""
    if n == 1:
        return ()
    fewest = None
    for factor in range(min(n, k + 1), 1, -1):
        rest = _factors(n // factor, k) if n % factor == 0 else None
        if rest is not None and (fewest is None or len(rest) + 1 < len(fewest)):
            fewest = (factor, *rest)
    return fewest


def _clique(workers: list[int]) -> Links:
    return [(i, j, 1 / len(workers)) for at, i in enumerate(workers) for j in workers[:at]]


def _hyper(workers: range | list[int], factors: Iterable[int]) -> list[Links]:
    """One round per digit of mixed-radix worker numbers; workers that differ only in it form a clique."""
    rounds, stride = [], 1
    for factor in factors:
        firsts = [w for w in range(len(workers)) if w // stride % factor == 0]
        cliques = [[workers[w + d * stride] for d in range(factor)] for w in firsts]
        rounds.append([link for clique in cliques for link in _clique(clique)])
        stride *= factor
    return rounds


def _shortest(workers: range, k: int) -> list[Links]:
    """The shorter of two schedules: `_simple` for all workers, or for sets of q and then across the sets."""
    n = len(workers)
    direct = _simple(workers, k)
    q = n
    for prime in range(2, min(k + 1, n) + 1):
        while q % prime == 0:
            q //= prime
    across = _factors(n // q, k)
    if q in (1, n) or across is None:
        return direct
    sets = [_simple(workers[first : first + q], k) for first in range(0, n, q)]
    inside = [[link for links in at for link in links] for at in zip(*sets, strict=True)]
    bridges = [_hyper(workers[member::q], across) for member in range(q)]
    beyond = [[link for links in at for link in links] for at in zip(*bridges, strict=True)]
    return min(direct, inside + beyond, key=len)


def _simple(workers: range, k: int) -> list[Links]:
    """The construction with one block for each digit of n in base k + 1."""
    n, base = len(workers), k + 1
    whole = _factors(n, k)
    if whole is not None:
        return _hyper(workers, whole)
    blocks, parts = [], []
    power, rest = 1, workers
    while power * base <= n:
        power *= base
    while power:
        digit = len(rest) // power
        if digit:
            block, rest = rest[: digit * power], rest[digit * power :]
            blocks.append(block)
            parts.append([block[at : at + power] for at in range(0, len(block), power)])
        power //= base
    agree = [_hyper(block, _factors(len(block), k) or ()) for block in blocks]
    # The last block has the mean once all others have exchanged with it. Averaging it again is harmless.
    spread = [
        _merged([_hyper(part, _factors(len(part), k) or ()) for part in p]) for p in parts[:-1]
    ]
    spread.append(agree[-1])
    first = len(agree[0])
    rounds: list[Links] = [
        [link for schedule in agree if schedule for link in schedule[at % len(schedule)]]
        for at in range(first)
    ]
    for stage in range(max(turn + 1 + len(spread[turn]) for turn in range(len(blocks) - 1))):
        links: Links = []
        if stage < len(blocks) - 1:
            links += _links_to_smaller_blocks(blocks, parts, stage, k)
        # Blocks that have exchanged with the smaller ones average internally. The last one has none smaller.
        over = stage if stage < len(blocks) - 1 else len(blocks)
        for turn in range(over):
            if spread[turn]:
                begun = stage - min(turn, len(blocks) - 2) - 1
                links += spread[turn][begun % len(spread[turn])]
        rounds.append(links)
    return rounds


def _merged(schedules: list[list[Links]]) -> list[Links]:
    return [[link for links in at for link in links] for at in zip(*schedules, strict=True)]


def _links_to_smaller_blocks(
    blocks: list[range], parts: list[list[range]], stage: int, k: int
) -> Links:
    """Links a block with all smaller ones: each smaller worker exchanges with one worker of each part.

    The block holds the mean x, the smaller ones hold y on average, and the block has a parts. With the weight
    w = |block| / (a · |all|) every smaller worker gets the mean of all, and the sum of each part becomes the
    right one.
    """
    smaller = [worker for block in blocks[stage + 1 :] for worker in block]
    mine = len(blocks[stage])
    weight = mine / (len(parts[stage]) * (mine + len(smaller)))
    links = [(w, part[at], weight) for at, w in enumerate(smaller) for part in parts[stage]]
    # The remaining workers of the block are idle. They agree, so averaging them does not change the result.
    # But in training their models have drifted apart in the meantime.
    idle = [worker for part in parts[stage] for worker in part[len(smaller) :]]
    for at in range(0, len(idle), k + 1):
        links += _clique(idle[at : at + k + 1])
    return links
