"""Writes a safetensors file piece by piece, whereas the library needs all tensors in memory."""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from jaxdist.storage import mapped_arrays

# Maps the dtype names of safetensors to those of NumPy and JAX.
TYPES = {
    "I8": "int8",
    "I16": "int16",
    "I32": "int32",
    "I64": "int64",
    "U8": "uint8",
    "U16": "uint16",
    "U32": "uint32",
    "U64": "uint64",
    "F16": "float16",
    "F32": "float32",
    "F64": "float64",
    "C64": "complex64",
    "BOOL": "bool",
    "BF16": "bfloat16",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "F8_E4M3FNUZ": "float8_e4m3fnuz",
    "F8_E5M2FNUZ": "float8_e5m2fnuz",
    "F8_E8M0": "float8_e8m0fnu",
}
PIECE_BYTES = 1 << 24
LENGTH_BYTES = 8  # A file begins with the length of its header.
ALIGNMENT_BYTES = 8


class Tensor(NamedTuple):
    """A tensor that `make()` returns only when it is written; it is converted to `dtype` then."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    make: Callable[[], Any]

    @property
    def nbytes(self) -> int:
        """Its size in the file."""
        return math.prod(self.shape) * self.dtype.itemsize


def wrap_array(array: Any) -> Tensor:
    """The tensor of an array that exists already."""
    return Tensor(array.shape, np.dtype(array.dtype), lambda: array)


def write(
    file: BinaryIO, tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None
) -> int:
    """Writes tensors into an open file, and returns the number of bytes."""
    codes = {name: code for code, name in TYPES.items()}
    # With the widest dtypes first, every tensor is aligned.
    sorted_tensors = sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize)

    metadata = metadata or {"format": "pt"}  # The library transformers looks for this entry.
    header: dict[str, Any] = {"__metadata__": dict(sorted(metadata.items()))}
    data_bytes = 0
    for name, tensor in sorted_tensors:
        offsets = [data_bytes, data_bytes + tensor.nbytes]
        data_bytes += tensor.nbytes
        header[name] = {
            "dtype": codes[tensor.dtype.name],
            "shape": tensor.shape,
            "data_offsets": offsets,
        }

    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % ALIGNMENT_BYTES)
    file.write(len(text).to_bytes(LENGTH_BYTES, "little") + text)
    for _, tensor in sorted_tensors:
        file.writelines(_split_into_pieces([tensor.make()], tensor.dtype))
    return LENGTH_BYTES + len(text) + data_bytes


def _split_into_pieces(arrays: Iterable[Any], dtype: np.dtype[Any]) -> Iterator[memoryview]:
    """The bytes of arrays in C order."""
    for array in arrays:
        if array.nbytes <= PIECE_BYTES:
            piece = np.empty(array.shape, dtype)
            mapped_arrays.copy(np.asarray(array), piece)
            yield piece.reshape(-1).view(np.uint8).data
            continue

        rows_per_piece = PIECE_BYTES * len(array) // array.nbytes
        if rows_per_piece:
            parts = (array[i : i + rows_per_piece] for i in range(0, len(array), rows_per_piece))
        else:  # Even one row is too large, so each is split along the next axis.
            parts = (array[i] for i in range(len(array)))
        yield from _split_into_pieces(parts, dtype)
