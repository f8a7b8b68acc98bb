"""Random permutations of which any entry is computed in constant time and memory.

Black and Rogaway, Ciphers with Arbitrary Finite Domains, CT-RSA 2002.
"""

import numpy as np

from jaxdist.data.randomness import generator

ROUNDS = 8


def permuted(places: np.ndarray, count: int, seed: int, *counters: int) -> np.ndarray:
    """Some entries of a permutation of `range(count)` that depends only on the seed and the counters.

    A Feistel network permutes the integers below the next power of four. It is applied again to the results
    that are too large, which takes fewer than four passes on average.

    Example:
      >>> sorted(permuted(np.arange(5), 5, 0).tolist())
      [0, 1, 2, 3, 4]
      >>> permuted(np.array([7]), 10**15, 0).shape
      (1,)
    """
    keys = generator(seed, *counters).integers(1 << 63, size=ROUNDS, dtype=np.uint64)
    bits = max(2, -(-(count - 1).bit_length() // 2))
    mask = np.uint64((1 << bits) - 1)
    values = np.array(places, np.uint64)
    pending = np.ones(values.shape, bool)
    while pending.any():
        left, right = values[pending] >> np.uint64(bits), values[pending] & mask
        for key in keys:
            left, right = right, left ^ (_mixed(right + key) & mask)
        values[pending] = left << np.uint64(bits) | right
        pending = values >= count
    return values.astype(np.int64)


def _mixed(x: np.ndarray) -> np.ndarray:
    """The finalizer of SplitMix64: every bit of the result depends on every bit of the argument."""
    x = (x ^ x >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ x >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return x ^ x >> np.uint64(31)
