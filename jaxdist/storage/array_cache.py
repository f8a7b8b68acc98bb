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


def _is_intact(file: Path, size: int, changed: int, checksum: int) -> bool:
    """Whether a file is as it was written. It is read only if its modification time has changed."""
    about = file.stat()
    same = about.st_size == size
    return same and (about.st_mtime_ns == changed or _checksum(file) == checksum)


def _write(folder: Path, arrays: Arrays) -> None:
    """Writes the arrays into a temporary folder, and renames it."""
    made = folder.with_name(f"{folder.name}.{os.getpid()}.tmp")
    try:
        made.mkdir(parents=True)
        record = {}
        for name, array in arrays.items():
            file = made / f"{quote(name, safe='')}.npy"
            np.save(file, array, allow_pickle=False)
            about = file.stat()
            record[name] = file.name, about.st_size, about.st_mtime_ns, _checksum(file)
        (made / RECORD).write_text(json.dumps(record), "utf-8")
        shutil.rmtree(folder, ignore_errors=True)
        made.rename(folder)
    finally:
        shutil.rmtree(made, ignore_errors=True)


def _checksum(file: Path) -> int:
    value = 0
    with file.open("rb") as data:
        while part := data.read(1 << 20):
            value = zlib.crc32(part, value)
    return value


@contextlib.contextmanager
def exclusive(folder: Path) -> Iterator[None]:
    """Excludes other processes from this block. Does nothing where files cannot be locked."""
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):
            folder.parent.mkdir(parents=True, exist_ok=True)
            file = held.enter_context(folder.with_name(f"{folder.name}.lock").open("w"))
            fcntl.flock(file, fcntl.LOCK_EX)  # the kernel releases it when the process ends
        yield
