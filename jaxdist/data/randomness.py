"""NumPy generators that are functions of a seed and counters."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.random.bit_generator import ISeedSequence

from jaxdist.utils.arguments import check_seed

# Fewer generators are made faster one by one.
MANY = 10


def generator(seed: int, *counters: int) -> np.random.Generator:
    """A generator that depends only on the seed and the counters.

    Generators with different counters are independent. So batches can be drawn in any order, and a run can be
    resumed from its step number.

    Example:
      >>> a, b = generator(0, 3), generator(0, 3)
      >>> bool((a.permutation(100) == b.permutation(100)).all())
      True
    """
    return np.random.default_rng((check_seed(seed), *counters))


def make_generators(
    seed: int, counters: Sequence[tuple[int, int]]
) -> Iterator[np.random.Generator]:
    """`generator(seed, *pair)` for each pair of counters, with the same numbers in a tenth of the time.

    Example:
      >>> *_, last = make_generators(7, [(client, 3) for client in range(50)])
      >>> last.random() == generator(7, 49, 3).random()
      True
    """
    seed = check_seed(seed)
    words = np.array([(seed, *pair, 0) for pair in counters])
    if len(words) < MANY or words.min() < 0 or words.max() >= 2**32:
        return (generator(seed, *pair) for pair in counters)
    hashed: list[Any] = [*map(_HashedSeed, _hash_seeds(words.T.astype(np.uint32)))]
    return (np.random.Generator(np.random.PCG64(x)) for x in hashed)


@ISeedSequence.register
class _HashedSeed(NamedTuple):
    """Gives a bit generator a state that is known already."""

    state: np.ndarray

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> np.ndarray:
        return self.state


def _hash_seeds(words: np.ndarray) -> np.ndarray:
    """`np.random.SeedSequence(column).generate_state(4, np.uint64)` for each column of uint32 [4, seeds].

    NumPy promises never to change this hash, which is O'Neill's `seed_seq_fe`, but takes one seed at a time.
    """
    absorb = _make_hash(0x43B0D7E5, 0x931E8875)
    pool = [*map(absorb, words)]
    for source, target in itertools.permutations(range(4), 2):
        mixed = np.uint32(0xCA01F9DD) * pool[target] - np.uint32(0x4973F715) * absorb(pool[source])
        pool[target] = mixed ^ (mixed >> 16)

    emit = _make_hash(0x8B51F9DD, 0x58F38DED)
    halves = np.stack([*map(emit, pool + pool)], axis=1)
    return halves.astype("<u4").view("<u8").astype(np.uint64)


def _make_hash(key: int, multiplier: int) -> Callable[[np.ndarray], np.ndarray]:
    """A hash of uint32 whose key changes with each call."""

    def hash_words(words: np.ndarray) -> np.ndarray:
        nonlocal key
        words = words ^ np.uint32(key)
        key = key * multiplier % 2**32
        words = words * np.uint32(key)
        return words ^ (words >> 16)

    return hash_words
