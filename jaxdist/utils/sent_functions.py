"""How loky sends a function to its processes, and how large the copy is that each of them gets."""

import functools
import hashlib
import mmap
import os
import weakref
from collections.abc import Callable
from multiprocessing.reduction import DupFd
from typing import Any, NamedTuple, Self

import numpy as np

from jaxdist.utils import linux

LARGE_ARRAY_BYTES = 1 << 20


class Snapshot(NamedTuple):
    """The size and the digest of a function, with all that it refers to."""

    size_bytes: int
    digest: bytes


class SentFunction:
    """A function in a file without a name, which a process inherits while it starts.

    The pipe to a new process holds 64 kB. With a larger function in it, the parent would wait for the imports
    of each process before it starts the next one.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        weakref.finalize(self, os.close, descriptor).atexit = False

    @classmethod
    def store(cls, function: Callable[..., Any]) -> Self:
        """Writes the function with all that it refers to."""
        from loky.backend import reduction

        _register_reducers()
        sent = cls(linux.open_anonymous_file("jaxdist-function"))
        with open(sent._descriptor, "wb", closefd=False) as file:
            reduction.dump(function, file)
        return sent

    def load(self) -> Callable[..., Any]:
        """A copy of the function. The file is mapped, because all processes share its position."""
        from loky.backend import reduction

        with mmap.mmap(self._descriptor, 0, access=mmap.ACCESS_READ) as content:
            return reduction.loads(content)

    def __reduce__(self) -> tuple[Any, ...]:
        return _inherit_function, (DupFd(self._descriptor),)


def _inherit_function(inherited: Any) -> SentFunction:
    return SentFunction(inherited.detach())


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

    _register_reducers()
    file = _HashingFile()
    reduction.dump(function, file)
    return Snapshot(file.size_bytes, file.hash.digest())


@functools.cache
def _register_reducers() -> None:
    """Lets loky send memory maps by the name of their file, and the cached functions of a script."""
    from loky.backend import reduction

    reduction.register(np.ndarray, _reduce_array)
    reduction.register(np.memmap, _reduce_array)
    reduction.register(type(_register_reducers), _reduce_cached_function)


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
