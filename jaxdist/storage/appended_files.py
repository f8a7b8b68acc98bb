"""Appends to a file in object storage, which can only write whole objects.

The bytes after the end of NAME are in the objects NAME.parts/OFFSET. Whenever they are as many as those of
the file, the file is written again with them, so all uploads together are at most four times its final size.
A copy of such a folder on a disk is read in the same way.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from jaxdist.storage import paths

READS_AT_ONCE = 16


class Appender:
    """The only writer of a file in object storage. It keeps the whole content in memory."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._content = bytearray(read(file))
        self._merged_bytes = _measure_file(file)

    def append(self, data: bytes) -> None:
        """Returns when the data are stored."""
        offset = len(self._content)
        if offset + len(data) >= 2 * self._merged_bytes:
            replace(self._file, bytes(self._content + data))
            self._merged_bytes = offset + len(data)
        elif data:
            paths.make(_locate_parts(self._file))
            paths.write(_locate_parts(self._file) / f"{offset:015}", data)
        self._content += data

    @property
    def has_parts(self) -> bool:
        """Whether the file alone lacks some of the content."""
        return self._merged_bytes < len(self._content)

    def merge(self) -> None:
        """Leaves one plain file, for readers that know nothing of parts."""
        replace(self._file, bytes(self._content))
        self._merged_bytes = len(self._content)


def read(file: Path, start: int = 0) -> bytes:
    """The content of a file and its parts from an offset on; empty if there is no file."""
    with contextlib.suppress(FileNotFoundError):
        return _read_pieces(file, start)
    return _read_pieces(file, start)  # The writer has just merged a part.


def _read_pieces(file: Path, start: int) -> bytes:
    # The parts are listed first, because a merge removes them only after it has written the file.
    part_sizes = paths.sizes_below(_locate_parts(file))
    end = _measure_file(file)
    # A request for a range past the last byte fails.
    head = paths.read(file, start=start, end=end) if start < end else b""

    # An interrupted merge leaves parts that do not continue the file.
    needed_parts = []
    for name, size in part_sizes.items():
        if name.isdecimal() and int(name) == end:
            end += size
            if start < end:
                needed_parts.append(name)

    def read_part(name: str) -> bytes:
        return paths.read(_locate_parts(file) / name, start=max(start - int(name), 0))

    with ThreadPoolExecutor(READS_AT_ONCE) as pool:
        return b"".join([head, *pool.map(read_part, needed_parts)])


def replace(file: Path, content: bytes) -> None:
    """Writes the whole content, and removes the parts."""
    paths.write(file, content)
    if has_parts(file):
        paths.remove(_locate_parts(file))


def merge(file: Path) -> None:
    """Moves the parts that a killed writer has left into the file."""
    if has_parts(file):
        replace(file, read(file))


def has_parts(file: Path) -> bool:
    """Whether the folder of a file's parts exists."""
    return paths.exists(_locate_parts(file))


def _locate_parts(file: Path) -> Path:
    return file.with_name(f"{file.name}.parts")


def _measure_file(file: Path) -> int:
    try:
        return paths.size(file)
    except FileNotFoundError:
        return 0
