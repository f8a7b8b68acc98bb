"""How loky sends a function to its processes, and how large the copy is that each of them gets."""

import functools
import hashlib
import os
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

LARGE_ARRAY_BYTES = 1 << 20


class Snapshot(NamedTuple):
    """The size and the digest of a function, with all that it refers to."""

    size_bytes: int
    digest: bytes


class _HashingFile:
    def __init__(self) -> None:
        self.size_bytes = 0
        self.hash = hashlib.sha256()

    def write(self, data: Any) -> None:
        self.size_bytes += memoryview(data).nbytes
        self.hash.update(data)


def take_snapshot(function: Callable[..., Any]) -> Snapshot:
    """Measures what a process would get now; it raises if the function cannot be sent."""
    from loky.backend import reduction

    register_reducers()
    file = _HashingFile()
    reduction.dump(function, file)
    return Snapshot(file.size_bytes, file.hash.digest())


@functools.cache
def register_reducers() -> None:
    """Lets loky send memory maps by the name of their file, and the cached functions of a script."""
    from loky.backend import reduction

    reduction.register(np.ndarray, _reduce_array)
    reduction.register(np.memmap, _reduce_array)
    reduction.register(type(register_reducers), _reduce_cached_function)


def _reduce_array(array: np.ndarray) -> Any:
    root = array
    while isinstance(root.base, np.ndarray):
        root = root.base
    if not isinstance(root, np.memmap) or array.nbytes < LARGE_ARRAY_BYTES:
        return array.__reduce__()
    # The changes to a copy-on-write mapping are not in its file.
    if root.filename is None or root.mode == "c" or not os.path.isfile(root.filename):
        return array.__reduce__()

    offset = root.offset + array.ctypes.data - root.ctypes.data
    return _map_array, (os.fspath(root.filename), array.shape, array.dtype, offset, array.strides)


def _map_array(
    file: str, shape: tuple[int, ...], dtype: np.dtype[Any], offset: int, strides: tuple[int, ...]
) -> np.ndarray:
    return np.ndarray(shape, dtype, np.memmap(file, np.uint8, "r"), offset, strides)


def _reduce_cached_function(function: Any) -> Any:
    if function.__module__ != "__main__" and "<" not in function.__qualname__:
        return function.__qualname__  # The process imports it.
    return _cache_function, (function.__wrapped__, function.cache_parameters())


def _cache_function(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)
