"""Schedules in which every worker has one neighbor per round."""

import numpy as np

from jaxdist.errors import Refused
from jaxdist.topology.base import Topology, check_count, check_size
from jaxdist.topology.connectivity import components
from jaxdist.topology.graphs import check_power_of_two, hops_below
from jaxdist.topology.rounds import Round, exchange, shifts


def one_peer_exponential(n: int) -> Topology:
    """Worker i receives from one worker per round: i − 1, then i − 2, then i − 4, ... (modulo n).

        round 0: 0 → 1 → 2 → 3 → ...     round 1: 0 → 2 → 4 → ...     round 2: 0 → 4 → ...

    Degree 1, period ⌈log₂ n⌉, directed, weights 1/2 and 1/2. It mixes about as fast as `exponential`, with
    one message per step. If n is a power of two, the average is exact after a period and the spectral gap
    is 1. Otherwise the gap is

        1 − max over k = 1 .. n − 1 of Π_t |cos(π k 2ᵗ / n)| ^ (1 / period)

    For other numbers of workers, `base_k` averages exactly.

    Args:
      n: number of workers, any.

    Returns:
      A directed, doubly stochastic `Topology` of ⌈log₂ n⌉ rounds, each one cyclic shift.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> topology = jd.topology.one_peer_exponential(8)
      >>> topology
      one_peer_exponential(8): 8 workers, degree 1, period 3, directed
      >>> topology.spectral_gap
      1.0
      >>> [topology.neighbors(step)[0] for step in range(3)]
      [(7,), (6,), (4,)]

    References:
      Ying et al., Exponential Graph is Provably Efficient for Decentralized Deep Training, NeurIPS
      2021. arXiv:2110.13363
      Assran et al., Stochastic Gradient Push for Distributed Deep Learning, ICML 2019. arXiv:1811.10792
    """
    n = check_count("one_peer_exponential(8)", n)
    rounds = [shifts([hop], size=n) for hop in hops_below(n)]
    return Topology(f"one_peer_exponential({n})", tuple(rounds or [shifts([], size=n)]))


def one_peer_hypercube(n: int) -> Topology:
    """Pairs of workers whose numbers differ in one bit exchange: bit 0, then bit 1, and so on.

        round 0: 0-1 2-3 4-5 6-7     round 1: 0-2 1-3 4-6 5-7     round 2: 0-4 1-5 2-6 3-7

    Degree 1, period log₂ n, undirected, weights 1/2 and 1/2. The average is exact after a period: spectral
    gap 1. Unlike in `one_peer_exponential`, both workers of a pair have the same value afterwards, and the
    matrix of every round is symmetric.

    Args:
      n: number of workers, a power of two.

    Returns:
      An undirected, doubly stochastic `Topology` of log₂ n rounds.

    Raises:
      Refused: n is not a power of two.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.one_peer_hypercube(8)
      one_peer_hypercube(8): 8 workers, degree 1, period 3

    References:
      Shi et al., Finite-time Convergent Gossiping, IEEE/ACM Transactions on Networking 2016.
    """
    n = check_power_of_two("one_peer_hypercube", n, instead="one_peer_exponential")
    workers = np.arange(n)
    rounds = [_pairs(*_lower(workers, workers ^ bit), size=n) for bit in hops_below(n)]
    return Topology(f"one_peer_hypercube({n})", tuple(rounds or [shifts([], size=n)]))


def random_matching(n: int, rounds: int, *, seed: int) -> Topology:
    """In every round the workers are paired at random, and each pair averages.

        round 0: 0-5 1-2 3-4     round 1: 0-3 1-5 2-4     ...     depending on the seed

    Degree 1, period `rounds`, undirected, weights 1/2 and 1/2; for odd n one worker idles in each
    round. No closed form for the spectral gap; it is about 0.3 from eight rounds on. (With new pairs in every
    round, the expected squared disagreement halves per round: 1 − 1/√2 = 0.29.)

    The schedule is drawn once, from the seed. If it does not connect all workers over a period, it is drawn
    again from the same stream, so that a seed always gives the same schedule.

    Args:
      n: number of workers.
      rounds: number of rounds before the schedule repeats; at least 2 for more than two workers.
      seed: seed of the draw.

    Returns:
      An undirected, doubly stochastic `Topology`.

    Raises:
      Refused: `rounds` is 1 for more than two workers, which cannot connect them.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.random_matching(6, 4, seed=0)
      random_matching(6, 4, seed=0): 6 workers, degree 1, period 4

    References:
      Boyd et al., Randomized Gossip Algorithms, IEEE Transactions on Information Theory 2006.
    """
    example = "random_matching(8, 16, seed=0)"
    n = check_count(example, n)
    rounds = check_count(example, rounds, what="a number of rounds")
    seed = check_count(example, seed, what="a seed", least=0)
    check_size("random_matching", workers=n, links=n * rounds)
    if rounds == 1 and n > 2:
        raise Refused(
            f"jd.topology.random_matching cannot connect {n} workers with rounds=1, because each worker "
            f"has one neighbor per round; write jd.topology.random_matching({n}, 8, seed={seed})"
        )
    generator = np.random.default_rng(seed)
    while True:
        drawn = [generator.permutation(n)[: n // 2 * 2].reshape(-1, 2) for _ in range(rounds)]
        every = np.concatenate(drawn)
        if not components(every[:, 0], every[:, 1], size=n).any():
            break
    return Topology(
        f"random_matching({n}, {rounds}, seed={seed})",
        tuple(_pairs(pairs[:, 0], pairs[:, 1], size=n) for pairs in drawn),
    )


def _lower(a: np.ndarray, b: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    return a[a < b], b[a < b]


def _pairs(a: np.ndarray, b: np.ndarray, *, size: int) -> Round:
    return exchange(a, b, np.full(len(a), 0.5), size=size)
