"""Weights in safetensors files, of which only the parts that are needed are read."""

import json
import math
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from ml_dtypes import bfloat16
from safetensors import SafetensorError, safe_open

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.storage import mapped_arrays

WEIGHTS = "model.safetensors"
INDEX = f"{WEIGHTS}.index.json"
# Tensors of other dtypes are counters, not weights.
DTYPES = {"F64": np.float64, "F32": np.float32, "F16": np.float16, "BF16": bfloat16}
ALIGNMENT = 64  # XLA on CPUs uses an array at such an address without a copy


class Stacked:
    """Arrays of one shape, which are stacked along a new axis when a part of them is read.

    >>> rows = Stacked([np.arange(3), np.arange(3, 6)], axis=0)
    >>> rows.shape, read(rows, int, np.s_[:, 1:]).tolist()
    ((2, 3), [[1, 2], [4, 5]])
    """

    def __init__(self, parts: Sequence[Any], *, axis: int) -> None:
        self.parts, self.axis = parts, axis
        inner = parts[0].shape
        self.shape = (*inner[:axis], len(parts), *inner[axis:])


def checked_dtype(dtype: Any) -> np.dtype[Any]:
    """The dtype of weights that a user has asked for."""
    try:
        if dtype is not None and np.dtype(dtype) in DTYPES.values():
            return np.dtype(dtype)
    except TypeError:
        pass
    raise Refused(f'dtype={dtype!r}: expected floats of 16 to 64 bits; write dtype="bfloat16"')


def read(leaf: Any, dtype: Any, index: tuple[slice, ...] | None = None) -> np.ndarray:
    """Copies an array or a `Stacked`, or a part of it, with no more memory than the result needs."""
    index = index or (slice(None),) * len(leaf.shape)
    shape = [len(range(size)[part]) for size, part in zip(leaf.shape, index, strict=True)]
    size = math.prod(shape) * np.dtype(dtype).itemsize
    memory = np.empty(size + ALIGNMENT, np.uint8)
    result = memory[-memory.ctypes.data % ALIGNMENT :][:size].view(dtype).reshape(shape)
    _copy(leaf, index, result)
    return result


def _copy(leaf: Any, index: tuple[slice, ...], target: np.ndarray) -> None:
    if isinstance(leaf, Stacked):
        inner = (*index[: leaf.axis], *index[leaf.axis + 1 :])
        places = np.moveaxis(target, leaf.axis, 0)
        for part, place in zip(leaf.parts[index[leaf.axis]], places, strict=True):
            _copy(part, inner, place)
    else:
        mapped_arrays.copy(leaf[index], target)


class Tensors:
    """Tensors by name, which track in `unread` the names that have not been read."""

    def __init__(self, given: Mapping[str, np.ndarray]) -> None:
        self.given, self.unread = given, {*given}

    def __contains__(self, name: str) -> bool:
        return name in self.given

    def __getitem__(self, name: str) -> np.ndarray:
        self.unread.discard(name)
        return self.given[name]


def tensors(folder: Path) -> Tensors:
    """The tensors in a folder by name, memory-mapped.

    Raises:
      Refused: there is no file, or one is damaged.
    """
    files = files_in(folder)
    if not files:
        raise Refused(
            f"{folder} has no *.safetensors: expected a model that save_pretrained has written"
        )
    return Tensors({name: x for file in files for name, x in tensors_of(file).items()})


def files_in(folder: Path) -> list[Path]:
    """The files that transformers would read; all of them if none has the usual name."""
    if (folder / WEIGHTS).exists():
        return [folder / WEIGHTS]
    if not (folder / INDEX).exists():
        return sorted({*folder.glob("*.safetensors")} - {folder / "adapter_model.safetensors"})
    try:
        index = limits.parsed_json(
            limits.file_bytes(folder / INDEX, limits.SMALL_FILE_BYTES), INDEX
        )
        files = sorted({folder / Path(name).name for name in index["weight_map"].values()})
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        raise Refused(f"{folder / INDEX} is damaged: copy or download it again") from None
    if missing := [file for file in files if not file.exists()]:
        raise Refused(f"{missing[0]} is missing, which {INDEX} lists: copy or download it again")
    return files


def tensors_of(file: Path) -> dict[str, np.ndarray]:
    """The tensors in one file by name, memory-mapped."""
    try:
        with safe_open(file, framework="np"):  # checks the header against the length of the file
            pass
    except SafetensorError as error:
        raise Refused(f"{file} is damaged ({error}): copy or download it again") from None
    with file.open("rb") as handle:
        (length,) = struct.unpack("<Q", handle.read(8))
        header = json.loads(handle.read(length))
    data = np.memmap(file, np.uint8, mode="r", offset=8 + length)
    return {
        name: data[slice(*given["data_offsets"])]
        .view(DTYPES[given["dtype"]])
        .reshape(given["shape"])
        for name, given in header.items()
        if given.get("dtype") in DTYPES
    }
