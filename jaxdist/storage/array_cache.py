"""Caches arrays on disk, and maps them into memory: a process reads only the rows that it uses.

All processes of a host share one copy of these rows, in the page cache of the kernel.
"""

import contextlib
import fcntl
import json
import os
import shutil
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np

from jaxdist import limits

Arrays = dict[str, np.ndarray]
# Lists the file of each array, with its size, modification time and checksum.
RECORD = "arrays.json"
BLOCK_BYTES = 1 << 20


def load_or_create(folder: Path, make: Callable[[], Arrays]) -> Arrays:
    """The arrays in a folder; if there are none, or a file is damaged, they are made and written first.

    Of several processes that share the folder, one makes them, and the others wait.

    Args:
      folder: the folder of the cache. If it is not writable, the arrays stay in memory.
      make: `make()` returns arrays by name.

    Returns:
      Read-only arrays.

    Example:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     first = load_or_create(Path(folder, "a"), lambda: {"x": np.arange(3)})
      ...     load_or_create(Path(folder, "a"), dict)["x"].tolist()
      [0, 1, 2]
    """
    arrays = read(folder)
    if arrays:
        return arrays

    with lock_folder(folder):
        arrays = read(folder)  # Another process may have made them meanwhile.
        if arrays:
            return arrays
        arrays = make()
        with contextlib.suppress(OSError):
            _write(folder, arrays)
            return read(folder) or arrays

    for array in arrays.values():
        array.setflags(write=False)
    return arrays


def read(folder: Path) -> Arrays:
    """Maps the arrays into memory; empty if there are none, or if a file is damaged."""
    try:
        record = limits.parsed_json((folder / RECORD).read_bytes(), folder / RECORD)
        if not all(_is_intact(folder / file, *status) for file, *status in record.values()):
            return {}
        return {
            name: np.asarray(np.load(folder / file, mmap_mode="r", allow_pickle=False))
            for name, (file, *_) in record.items()
        }
    except OSError, ValueError, TypeError, AttributeError:
        return {}


def _is_intact(file: Path, size: int, modified_ns: int, checksum: int, start: int = 0) -> bool:
    """Whether a file is as it was written. It is read only if its modification time has changed."""
    status = file.stat()
    if status.st_size != size:
        return False
    return status.st_mtime_ns == modified_ns or _compute_crc(file, start) == checksum


def _write(folder: Path, arrays: Arrays) -> None:
    """Writes the arrays into a temporary folder, and renames it."""
    unfinished = folder.with_name(f"{folder.name}.{os.getpid()}.tmp")
    try:
        unfinished.mkdir(parents=True)
        write_record(unfinished, save_arrays(unfinished, arrays))
        shutil.rmtree(folder, ignore_errors=True)
        unfinished.rename(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def save_arrays(folder: Path, arrays: Arrays) -> dict[str, Any]:
    """Writes a file for each array, and returns their entries for `write_record`."""
    record = {}
    for name, array in arrays.items():
        file = folder / f"{quote(name, safe='')}.npy"
        file.unlink(missing_ok=True)  # Another process may have mapped it.
        np.save(file, array, allow_pickle=False)
        record[name] = describe_file(file, _compute_crc(file, 0))
    return record


def describe_file(file: Path, checksum: int, start: int = 0) -> list[Any]:
    """The entry of a file, whose CRC covers the bytes from `start` on, and then those before."""
    status = file.stat()
    entry = [file.name, status.st_size, status.st_mtime_ns, checksum]
    if start:  # Earlier releases share some caches, and know no start.
        entry.append(start)
    return entry


def write_record(folder: Path, record: dict[str, Any]) -> None:
    """Lists the entries of a folder's arrays by their names, after which `read` finds them."""
    (folder / RECORD).write_text(json.dumps(record), "utf-8")


def _compute_crc(file: Path, start: int) -> int:
    crc = 0
    with file.open("rb") as handle:
        header = handle.read(start)
        while block := handle.read(BLOCK_BYTES):
            crc = zlib.crc32(block, crc)
    return zlib.crc32(header, crc)


@contextlib.contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Excludes other processes from this block. Does nothing where files cannot be locked."""
    with _lock(folder, fcntl.LOCK_EX):
        yield


def try_lock_folder(folder: Path) -> contextlib.AbstractContextManager[bool]:
    """Like `lock_folder`, but yields False instead of waiting for another process."""
    return _lock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextlib.contextmanager
def _lock(folder: Path, operation: int) -> Iterator[bool]:
    with contextlib.ExitStack() as stack:
        is_free = True
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            file = stack.enter_context(folder.with_name(f"{folder.name}.lock").open("w"))
            fcntl.flock(file, operation)  # The kernel releases it when the process ends.
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free
