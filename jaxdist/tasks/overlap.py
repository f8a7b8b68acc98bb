"""Finds test examples that are also training examples."""

import itertools
import math
from collections import Counter
from collections.abc import Sequence

import numpy as np

from jaxdist.errors import Refused

# Of a larger set, a random sample is compared.
COMPARED_ROWS = 200_000
COMPARED_BYTES = 1 << 28
CHUNK_BYTES = 1 << 22
BLOCK_TOKENS = 128
COMPARED_PASSAGES = 100
# Two sets may share so many distinct rows, however often, such as the blank image for a damaged file.
PLACEHOLDER_ROWS = 3


def hash_rows(arrays: Sequence[np.ndarray], rows: np.ndarray) -> list[int]:
    """Hashes some examples, each of which is one row of all arrays; the hashes hold within this process."""
    row_bytes = max(1, sum(array[:1].nbytes for array in arrays))
    most = min(COMPARED_ROWS, 1 + COMPARED_BYTES // row_bytes)
    if len(rows) > most:
        rows = np.sort(np.random.default_rng(0).choice(rows, most, replace=False))

    hashes: list[int] = []
    chunk_rows = 1 + CHUNK_BYTES // row_bytes
    for start in range(0, len(rows), chunk_rows):
        chunk = rows[start : start + chunk_rows]
        parts = [_to_common_dtype(array[chunk]).reshape(len(chunk), -1) for array in arrays]
        joined = np.concatenate([part.view(np.uint8) for part in parts], axis=1)
        hashes += [hash(row.tobytes()) for row in joined]
    return hashes


def _to_common_dtype(array: np.ndarray) -> np.ndarray:
    """Equal numbers get equal bytes, although one loader may give 64 bits and another 32."""
    if array.dtype.kind == "f":
        with np.errstate(over="ignore"):
            return np.ascontiguousarray(array, np.float32)
    is_wide_integer = array.dtype.kind in "iu" and array.itemsize > 1
    return np.ascontiguousarray(array, np.int64 if is_wide_integer else None)


def drop_repeated_rows(hashes: Sequence[int]) -> list[int]:
    """The hashes that occur only once. A row that repeats is so common that other sets may have it too."""
    return [row for row, count in Counter(hashes).items() if count == 1]


def count_shared_rows(train: Sequence[int], test: Sequence[int]) -> int:
    """How many test rows equal a training row; 0 if chance explains them. Both are from `hash_rows`.

    Different examples with few features are often equal. How often shows among the training rows.
    """
    counts = Counter(train)
    if len(counts.keys() & test) <= PLACEHOLDER_ROWS:
        return 0
    shared = sum(row in counts for row in test)
    chance = sum(count for count in counts.values() if count > 1) / len(train)
    expected = chance * len(test)
    # The second term is the uncertainty of `chance`, whose equal rows come in pairs.
    variance = (1 + expected * (1 - chance)) * (1 + 2 * len(test) / len(train))
    return shared if shared > expected + 3 * math.sqrt(variance) else 0


def check_passages(train: np.ndarray, test: np.ndarray, *, name: str) -> None:
    """Rejects a test text if a tenth of its passages are in the training text; both are arrays of tokens.

    The training text is cut into blocks, and a copied passage of twice that length contains one of them.
    Passages that the training text repeats are boilerplate, and do not count.
    """
    passages = min(COMPARED_PASSAGES, len(test) // (2 * BLOCK_TOKENS))
    owners: dict[bytes, int] = {}
    for passage in range(passages):
        start = passage * len(test) // passages
        tokens = np.asarray(test[start : start + 2 * BLOCK_TOKENS], train.dtype)
        for offset in range(BLOCK_TOKENS):
            owners[tokens[offset : offset + BLOCK_TOKENS].tobytes()] = passage

    blocks = np.asarray(train[: len(train) - len(train) % BLOCK_TOKENS]).reshape(-1, BLOCK_TOKENS)
    # Of a long text the two ends are compared, because test sets are usually cut from there.
    half = COMPARED_ROWS // 2
    compared = itertools.chain(blocks[:half], blocks[half:][-half:])
    occurrences = Counter(owners.get(block.tobytes()) for block in compared)
    shared = sum(occurrences[passage] == 1 for passage in range(passages))
    if shared >= max(3, passages / 10):
        raise Refused(
            f"at least {shared} of {passages} sampled passages of {name} are also in the training data; "
            "remove them from one of the two, or leave out held_out=, so that a part of the text is held out"
        )
