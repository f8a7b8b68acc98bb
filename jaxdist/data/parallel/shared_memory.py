"""Memory that other processes write and this one reads without a copy.

It is a file without a name. So it does not count against `/dev/shm`, which has 64 MB in a container, and a
killed run leaves nothing behind.
"""

import mmap
import os
import weakref
from multiprocessing import reduction
from typing import Any, NamedTuple

import numpy as np

from jaxdist.utils import linux

# This bounds the memory and the open files of a caller that keeps all of its batches.
MOST_BUFFERS = 96


class Region(NamedTuple):
    """A part of the file, which begins at `offset`."""

    offset: int
    memory: mmap.mmap


class Buffer(NamedTuple):
    """Bytes at `offset` in the file. They are lent again once nothing refers to `array` or a view of it."""

    offset: int
    array: np.ndarray


class Writer:
    """Writes into the file. It can be sent to a process while that starts."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, array: np.ndarray, offset: int) -> None:
        """Writes the bytes of an array. Unlike a write to mapped memory, a failure raises `OSError`."""
        rest = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
        while len(rest):
            written = os.pwrite(self._descriptor, rest.data, offset)
            rest = rest[written:]
            offset += written

    def __reduce__(self) -> tuple[Any, ...]:
        return _inherit_writer, (reduction.DupFd(self._descriptor),)


def _inherit_writer(inherited: Any) -> Writer:
    return Writer(inherited.detach())


class SharedMemory:
    """Lends buffers, and reuses those that are free."""

    def __init__(self) -> None:
        self._descriptor = linux.open_anonymous_file("jaxdist-batches")
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        self.writer = Writer(self._descriptor)
        self._size = 0
        self._region_count = 0
        self._free: list[Region] = []

    def lend(self, size: int) -> Buffer | None:
        """Returns a buffer of at least `size` bytes; None if there is no memory for one."""
        region = self._take_free_region(size) or self._add_region(size)
        if region is None:
            return None
        array = np.frombuffer(region.memory, np.uint8)
        weakref.finalize(array, self._free.append, region).atexit = False
        return Buffer(region.offset, array)

    def _take_free_region(self, size: int) -> Region | None:
        fitting = [region for region in self._free if len(region.memory) >= size]
        if not fitting:
            return None
        smallest = min(fitting, key=lambda region: len(region.memory))
        self._free.remove(smallest)
        return smallest

    def _add_region(self, size: int) -> Region | None:
        if self._region_count >= MOST_BUFFERS:
            return None
        size += -size % mmap.ALLOCATIONGRANULARITY
        try:
            os.ftruncate(self._descriptor, self._size + size)
            region = Region(self._size, mmap.mmap(self._descriptor, size, offset=self._size))
        except OSError:
            return None
        self._size += size
        self._region_count += 1
        return region
