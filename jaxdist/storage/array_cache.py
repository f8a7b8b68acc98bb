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


def cached(folder: Path, make: Callable[[], Arrays]) -> Arrays:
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
      ...     first = cached(Path(folder, "a"), lambda: {"x": np.arange(3)})
      ...     cached(Path(folder, "a"), dict)["x"].tolist()
      [0, 1, 2]
    """
    if arrays := read(folder):
        return arrays
    with exclusive(folder):
        if arrays := read(folder):  # another process has made them meanwhile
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
        if not all(_is_intact(folder / file, *about) for file, *about in record.values()):
            return {}
        return {
            name: np.asarray(np.load(folder / file, mmap_mode="r", allow_pickle=False))
            for name, (file, *_) in record.items()
        }
    except (OSError, ValueError, TypeError, AttributeError):
        return {}


def _is_intact(file: Path, size: int, changed: int, checksum: int, start: int = 0) -> bool:
    """Whether a file is as it was written. It is read only if its modification time has changed."""
    about = file.stat()
    same = about.st_size == size
    return same and (about.st_mtime_ns == changed or _checksum(file, start) == checksum)


def _write(folder: Path, arrays: Arrays) -> None:
    """Writes the arrays into a temporary folder, and renames it."""
    made = folder.with_name(f"{folder.name}.{os.getpid()}.tmp")
    try:
        made.mkdir(parents=True)
        write_record(made, save_arrays(made, arrays))
        shutil.rmtree(folder, ignore_errors=True)
        made.rename(folder)
    finally:
        shutil.rmtree(made, ignore_errors=True)


def save_arrays(folder: Path, arrays: Arrays) -> dict[str, Any]:
    """Writes a file for each array, and returns their entries for `write_record`."""
    record = {}
    for name, array in arrays.items():
        file = folder / f"{quote(name, safe='')}.npy"
        file.unlink(missing_ok=True)  # Another process may have mapped it.
        np.save(file, array, allow_pickle=False)
        record[name] = describe_file(file, _checksum(file, 0))
    return record


def describe_file(file: Path, checksum: int, start: int = 0) -> list[Any]:
    """The entry of a file, whose CRC covers the bytes from `start` on, and then those before."""
    about = file.stat()
    # Earlier releases share some caches, and know no start.
    return [file.name, about.st_size, about.st_mtime_ns, checksum, *([start] if start else [])]


def write_record(folder: Path, record: dict[str, Any]) -> None:
    """Lists the entries of a folder's arrays by their names, after which `read` finds them."""
    (folder / RECORD).write_text(json.dumps(record), "utf-8")


def _checksum(file: Path, start: int) -> int:
    value = 0
    with file.open("rb") as data:
        header = data.read(start)
        while part := data.read(1 << 20):
            value = zlib.crc32(part, value)
    return zlib.crc32(header, value)


@contextlib.contextmanager
def exclusive(folder: Path) -> Iterator[None]:
    """Excludes other processes from this block. Does nothing where files cannot be locked."""
    with _lock(folder, fcntl.LOCK_EX):
        yield


def try_exclusive(folder: Path) -> contextlib.AbstractContextManager[bool]:
    """Like `exclusive`, but yields False instead of waiting for another process."""
    return _lock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextlib.contextmanager
def _lock(folder: Path, operation: int) -> Iterator[bool]:
    with contextlib.ExitStack() as held:
        is_free = True
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            file = held.enter_context(folder.with_name(f"{folder.name}.lock").open("w"))
            fcntl.flock(file, operation)  # the kernel releases it when the process ends
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free
