"""Arrays in memory-mapped files, which are copied without their pages staying in memory."""

import math
import mmap
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import DTypeLike

from jaxdist.utils import linux

# So many bytes are copied at a time, which also keeps a transposition in the cache.
COPIED_BYTES = 1 << 22


def make_temporary(folder: Path | None, shape: Sequence[int], dtype: DTypeLike) -> np.ndarray:
    """An array in a file without a name, which disappears with the array or the process.

    Raises:
      OSError: the disk of the folder is full. None means the system's temporary folder.
    """
    size = math.prod(shape) * np.dtype(dtype).itemsize
    if size < COPIED_BYTES:
        return np.empty(shape, dtype)
    with tempfile.TemporaryFile(dir=folder) as file:
        # A full disk would otherwise end the process with SIGBUS when the array is written.
        linux.reserve_disk_space(file.fileno(), size)
        return np.memmap(file, dtype, mode="r+", shape=tuple(shape))


def copy(source: np.ndarray, target: np.ndarray) -> None:
    """Does `target[...] = source` a few megabytes at a time, in the order in which the source is stored."""
    if source.nbytes <= COPIED_BYTES:
        target[...] = source
        release(source)
        release(target)
        return
    axis = max(range(source.ndim), key=lambda i: (source.shape[i] > 1, source.strides[i]))
    source_halves = np.array_split(source, 2, axis)
    target_halves = np.array_split(target, 2, axis)
    for source_half, target_half in zip(source_halves, target_halves, strict=True):
        copy(source_half, target_half)


def release(array: object) -> None:
    """Gives back the pages of an array's file, if it has one; they are read again when they are needed."""
    while isinstance(array, np.ndarray) and not isinstance(array.base, mmap.mmap):
        array = array.base
    # A copy-on-write mapping would lose its changes.
    if isinstance(array, np.memmap) and array.mode != "c" and isinstance(array.base, mmap.mmap):
        array.base.madvise(mmap.MADV_DONTNEED)
