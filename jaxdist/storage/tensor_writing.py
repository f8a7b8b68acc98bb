"""Writes a safetensors file piece by piece, whereas the library needs all tensors in memory."""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from jaxdist.storage import mapped_arrays

# Maps the dtype names of safetensors to those of NumPy and JAX.
TYPES = {
    f"{kind[0].upper()}{bits}": f"{kind}{bits}"
    for kind in ("int", "uint")
    for bits in (8, 16, 32, 64)
}
TYPES |= {"F16": "float16", "F32": "float32", "F64": "float64", "C64": "complex64", "BOOL": "bool"}
TYPES |= {"BF16": "bfloat16", "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2"}
TYPES |= {f"F8_{kind}FNUZ": f"float8_{kind.lower()}fnuz" for kind in ("E4M3", "E5M2")}
TYPES |= {"F8_E8M0": "float8_e8m0fnu"}
PIECE_BYTES = 1 << 24


class Tensor(NamedTuple):
    """A tensor that `make()` returns only when it is written; it is converted to `dtype` then."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    make: Callable[[], Any]

    @property
    def nbytes(self) -> int:
        """Its size in the file."""
        return math.prod(self.shape) * self.dtype.itemsize


def of_array(array: Any) -> Tensor:
    """The tensor of an array that exists already."""
    return Tensor(array.shape, np.dtype(array.dtype), lambda: array)


def write(
    file: BinaryIO, tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None
) -> int:
    """Writes tensors into an open file, and returns the number of bytes."""
    codes = {name: code for code, name in TYPES.items()}
    # With the widest dtypes first, every tensor is aligned.
    ordered = sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize)
    metadata = metadata or {"format": "pt"}  # transformers looks for it
    header: dict[str, Any] = {"__metadata__": dict(sorted(metadata.items()))}
    end = 0
    for name, x in ordered:
        offsets = [end, end := end + x.nbytes]
        header[name] = {"dtype": codes[x.dtype.name], "shape": x.shape, "data_offsets": offsets}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(8, "little") + text)
    for _, x in ordered:
        file.writelines(_pieces([x.make()], x.dtype))
    return 8 + len(text) + end


def _pieces(arrays: Iterable[Any], dtype: np.dtype[Any]) -> Iterator[memoryview]:
    """The bytes of arrays in C order."""
    for array in arrays:
        if array.nbytes <= PIECE_BYTES:
            piece = np.empty(array.shape, dtype)
            mapped_arrays.copy(np.asarray(array), piece)
            yield piece.reshape(-1).view(np.uint8).data
        elif rows := PIECE_BYTES * len(array) // array.nbytes:
            yield from _pieces((array[i : i + rows] for i in range(0, len(array), rows)), dtype)
        else:
            yield from _pieces((array[i] for i in range(len(array))), dtype)
