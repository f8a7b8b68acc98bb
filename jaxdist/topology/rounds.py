"""One round of a topology: a weighted list of edges."""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from jaxdist.topology import permutations


class Permutations(NamedTuple):
    """A mixing matrix as a sum of weighted permutations, the form in which devices execute it.

    Worker `i` gets the sum over `m` of `weights[m, i]` times the value of worker `sources[m, i]`.
    """

    sources: np.ndarray  # int32 [k, n]: full permutations, the first one the identity
    weights: np.ndarray  # float64 [k, n]: 0 for entries that only complete a permutation


@dataclass(frozen=True, eq=False)
class Round:
    """One round as a sparse matrix; made by `round_of`, which sorts the edges.

    Attributes:
      receivers: int32 [edges], the receiver of each edge.
      senders: int32 [edges], the sender of each edge. There are no self-loops and no double edges.
      weights: float64 [edges], the weight that the receiver gives to the sender's value.
      self_weights: float64 [n], the weight that each worker gives to its own value.
    """

    receivers: np.ndarray
    senders: np.ndarray
    weights: np.ndarray
    self_weights: np.ndarray

    @property
    def size(self) -> int:
        """Number of workers."""
        return len(self.self_weights)

    @property
    def degree(self) -> int:
        """The highest in-degree."""
        return int(np.bincount(self.receivers, minlength=self.size).max())

    @property
    def hops(self) -> np.ndarray:
        """For each edge, receiver minus sender modulo n, in `1 .. n - 1`."""
        return (self.receivers - self.senders) % self.size

    @property
    def row_sums(self) -> np.ndarray:
        """For each receiver, the sum of its weights."""
        return self.self_weights + np.bincount(self.receivers, self.weights, minlength=self.size)

    @property
    def column_sums(self) -> np.ndarray:
        """For each sender, the sum of the weights that all workers give to its value."""
        return self.self_weights + np.bincount(self.senders, self.weights, minlength=self.size)

    @cached_property
    def mirror(self) -> np.ndarray | None:
        """For each edge, the index of its reverse edge; None if an edge has no reverse."""
        ahead = self.receivers.astype(np.int64) * self.size + self.senders
        back = self.senders.astype(np.int64) * self.size + self.receivers
        order = np.argsort(back, kind="stable")
        return order if np.array_equal(back[order], ahead) else None

    @property
    def matrix(self) -> np.ndarray:
        """The mixing matrix, dense, row = receiver."""
        dense = np.zeros((self.size, self.size))
        dense[self.receivers, self.senders] = self.weights
        dense[np.arange(self.size), np.arange(self.size)] = self.self_weights
        return frozen(dense)

    @cached_property
    def permutations(self) -> Permutations:
        """The matrix as the smallest number of weighted permutations."""
        n, hops = self.size, self.hops
        steps, shift = np.unique(hops, return_inverse=True)
        most = int(np.bincount(self.senders, minlength=n).max())
        if len(steps) == max(self.degree, most):
            # Prefer cyclic shifts, which are cheapest to execute, if they need no more permutations.
            color = shift
            sources = (np.arange(n) - steps[:, None]) % n
        else:
            # Sorted in this order, most edges of equal length get the same color.
            order = np.lexsort((self.receivers, hops, np.minimum(hops, n - hops)))
            color = np.empty(len(hops), np.int32)
            color[order] = permutations.edge_color(
                self.senders[order], self.receivers[order], size=n
            )
            partial = np.full((int(color.max()) + 1, n), -1)
            partial[color, self.receivers] = self.senders
            sources = np.array([permutations.complete(row) for row in partial])
        weights = np.zeros((len(sources) + 1, n))
        weights[0] = self.self_weights
        weights[color + 1, self.receivers] = self.weights
        everyone = np.vstack([np.arange(n)[None], sources]).astype(np.int32)
        return Permutations(frozen(everyone), frozen(weights))


def frozen(array: np.ndarray) -> np.ndarray:
    """Makes an array read-only and returns it."""
    array.flags.writeable = False
    return array


def round_of(
    receivers: np.ndarray, senders: np.ndarray, weights: np.ndarray, self_weights: np.ndarray
) -> Round:
    """A round from edges in any order, without double edges and self-loops."""
    order = np.lexsort((senders, receivers))
    return Round(
        receivers=frozen(np.asarray(receivers)[order].astype(np.int32)),
        senders=frozen(np.asarray(senders)[order].astype(np.int32)),
        weights=frozen(np.asarray(weights)[order].astype(np.float64)),
        self_weights=frozen(np.array(self_weights, np.float64)),
    )


def same_round(first: Round, second: Round) -> bool:
    """Whether two rounds have the same edges with the same weights."""
    return (
        np.array_equal(first.self_weights, second.self_weights)
        and np.array_equal(first.receivers, second.receivers)
        and np.array_equal(first.senders, second.senders)
        and np.array_equal(first.weights, second.weights)
    )


def pairs_once(a: np.ndarray, b: np.ndarray, *, size: int) -> tuple[np.ndarray, np.ndarray]:
    """The unique undirected edges of the given pairs, the lower end first, without self-loops."""
    a, b = np.asarray(a, np.int64), np.asarray(b, np.int64)
    low, high = np.minimum(a, b), np.maximum(a, b)
    return np.divmod(np.unique((low * size + high)[low < high]), size)


def metropolis(a: np.ndarray, b: np.ndarray, *, size: int) -> Round:
    """The round of an undirected graph with Metropolis weights.

    Neighbors i and j of degrees dᵢ and dⱼ give each other the weight 1 / (1 + max(dᵢ, dⱼ)). The self
    weight is the rest, at least 1 / (1 + dᵢ). The matrix is symmetric, hence doubly stochastic.

    Args:
      a: one end of each edge; repeated edges count once.
      b: the other end.
      size: number of workers.

    References:
      Xiao, Boyd, Fast linear iterations for distributed averaging, Systems & Control Letters 2004.
    """
    a, b = pairs_once(a, b, size=size)
    degrees = np.bincount(np.concatenate([a, b]), minlength=size)
    weights = 1 / (1 + np.maximum(degrees[a], degrees[b]))
    share = 1 / (1 + degrees)
    # One minus the other weights, computed as a sum of terms >= 0. So workers of equal degrees get exactly
    # the same self weight, without rounding differences.
    self_weights = share.copy()
    self_weights += np.bincount(a, share[a] - weights, minlength=size)
    self_weights += np.bincount(b, share[b] - weights, minlength=size)
    return round_of(
        np.concatenate([a, b]),
        np.concatenate([b, a]),
        np.concatenate([weights, weights]),
        self_weights,
    )


def exchange(a: np.ndarray, b: np.ndarray, weights: np.ndarray, *, size: int) -> Round:
    """The round in which the workers of each pair exchange with the given weight and keep the rest."""
    ends, others = np.concatenate([a, b]).astype(int), np.concatenate([b, a]).astype(int)
    both = np.concatenate([weights, weights])
    return round_of(ends, others, both, 1 - np.bincount(ends, both, minlength=size))


def shifts(hops: list[int], *, size: int) -> Round:
    """The round in which worker i receives from i - hop (modulo size) for each hop, with equal weights."""
    # Sorts row by row. `round_of` would sort all edges at once, which are 16 million for complete(4096).
    behind = np.arange(size, dtype=np.int32)[:, None] - np.array(hops, np.int32)
    senders = np.sort(behind % size, axis=1).ravel()
    weight = 1 / (1 + len(hops))
    return Round(
        receivers=frozen(np.repeat(np.arange(size, dtype=np.int32), len(hops))),
        senders=frozen(senders.astype(np.int32)),
        weights=frozen(np.full(len(senders), weight)),
        self_weights=frozen(np.full(size, weight)),
    )
