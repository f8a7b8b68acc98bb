"""Hashes the rows of a Hugging Face data set as they are stored, before decoding and transforms."""

import copy
import sys
from typing import Any

import numpy as np

# Of a larger data set, a random sample is hashed.
HASHED_ROWS = 50_000
HASHED_BYTES = 1 << 28
CHUNK_ROWS = 256


def is_arrow_dataset(dataset: object) -> bool:
    """Whether this is a `datasets.Dataset`. A user's own module may be called `datasets` too."""
    module = sys.modules.get("datasets.arrow_dataset")
    return module is not None and isinstance(dataset, module.Dataset)


def hash_stored_rows(dataset: Any, indices: np.ndarray) -> np.ndarray:
    """A hash of all columns for each of these rows, or of a sample; it holds within this process."""
    row_bytes = 1 + dataset.data.nbytes // len(dataset.data)
    most = min(HASHED_ROWS, 1 + HASHED_BYTES // row_bytes)
    if len(indices) > most:
        indices = np.sort(np.random.default_rng(0).choice(indices, most, replace=False))

    # `with_format` would copy the transform too, which may hold a tokenizer or a model.
    stored = copy.copy(dataset)
    stored.set_format("arrow")
    hashes = []
    for start in range(0, len(indices), CHUNK_ROWS):
        table = stored[indices[start : start + CHUNK_ROWS].tolist()]
        hashes += [_hash_array(row.to_struct_array()) for row in table.to_batches(max_chunksize=1)]
    return np.array(hashes)


def _hash_array(array: Any) -> int:
    import pyarrow as pa

    if isinstance(array, pa.ExtensionArray):
        return _hash_array(array.storage)
    if isinstance(array, pa.StructArray):
        return hash(tuple(map(_hash_array, array.flatten())))
    if isinstance(array, pa.ListArray | pa.LargeListArray | pa.FixedSizeListArray):
        return _hash_array(array.flatten())
    values = array.to_numpy(zero_copy_only=False)
    return hash(tuple(values) if values.dtype == object else values.tobytes())
