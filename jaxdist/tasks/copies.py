"""Finds equal rows and equal files, and holds out test examples so that no copy of one is trained on."""

import hashlib
import os
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence

import numpy as np

from jaxdist.type_aliases import StrPath

SAMPLE_BYTES = 4096
KEPT_SHARE = 0.75  # of a test set, below which it is drawn again
MIXER = np.uint64(0x9E3779B97F4A7C15)


def find_equal_rows(columns: Iterable[np.ndarray], rows: int) -> np.ndarray:
    """For each row the index of the first equal one, by a hash of 64 bits.

    >>> find_equal_rows([np.array([1.0, np.nan, 1.0, np.nan]), np.array([7, 8, 9, 8])], 4).tolist()
    [0, 1, 2, 1]
    """
    hashes = np.zeros(rows, np.uint64)
    for column in columns:
        # The sum turns -0.0 into 0.0, and NaNs differ in their bits too.
        values = np.where(np.isnan(column), np.nan, column.astype(np.float64) + 0.0)
        hashes ^= values.view(np.uint64)
        for _ in range(2):
            hashes ^= hashes >> np.uint64(32)
            hashes *= MIXER
    _, first, inverse = np.unique(hashes, return_index=True, return_inverse=True)
    return first[inverse]


def find_equal_files(paths: Sequence[StrPath]) -> np.ndarray:
    """For each file the index of the first with the same bytes. One that cannot be read equals no other.

    A file is opened only if another has its size, and read whole only if another has its middle too.
    """
    originals = [0] * len(paths)
    for describe in (os.path.getsize, _hash_middle, _hash_file):
        counts = Counter(originals)
        firsts: dict[Hashable, int] = {}
        for index, original in enumerate(originals):
            if counts[original] == 1:
                continue
            try:
                originals[index] = firsts.setdefault((original, describe(paths[index])), index)
            except OSError:  # Decoding reports it.
                originals[index] = index
    return np.array(originals, np.int64)


def _hash_middle(path: StrPath) -> bytes:
    with open(path, "rb", buffering=0) as file:
        file.seek(os.fstat(file.fileno()).st_size // 2)
        return hashlib.sha256(file.read(SAMPLE_BYTES)).digest()


def _hash_file(path: StrPath) -> bytes:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def needs_new_split(originals: np.ndarray, is_test: np.ndarray) -> bool:
    """Whether copies are on both sides of a split."""
    return bool(np.isin(originals[is_test], originals[~is_test]).any())


def hold_out_with_copies(
    originals: np.ndarray, strata: np.ndarray, choose: Callable[[np.ndarray], np.ndarray]
) -> np.ndarray:
    """Selects test examples so that all copies of an example are on one side.

    Every stratum keeps examples for training. If that leaves none for testing, copies are separated.

    Args:
      originals: int [examples], the index of the first example that equals each.
      strata: int [examples], such as the classes.
      choose: `choose(indices)` returns a mask of those among some examples that are for testing.

    Returns:
      bool [examples], true for the test examples.

    >>> originals = np.arange(12) % 6
    >>> is_test = hold_out_with_copies(originals, np.zeros(12, int), lambda rows: rows % 7 == 0)
    >>> np.flatnonzero(is_test).tolist()
    [0, 6]
    """
    separated = choose(np.arange(len(originals)))
    if not needs_new_split(originals, separated):
        return separated

    # A few copies leave the other examples on their sides.
    unseen = separated & ~np.isin(originals, originals[~separated])
    if np.count_nonzero(unseen) >= KEPT_SHARE * np.count_nonzero(separated):
        return unseen

    distinct, counts = np.unique(originals, return_counts=True)
    # An example with more copies than the test set has places would be all of that set.
    rare = distinct[counts <= np.count_nonzero(separated)]
    for candidates in (rare, distinct):
        is_test = np.isin(originals, candidates[choose(candidates)])
        is_untrained = ~np.isin(strata, strata[~is_test])
        is_test &= ~np.isin(originals, originals[is_untrained])
        if is_test.any():
            return is_test
    return separated
