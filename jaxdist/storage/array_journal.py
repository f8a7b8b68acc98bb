"""Arrays on disk that grow piece by piece, and of which a kill loses only the last piece.

Each array is a file, and each line of the journal describes one piece of all arrays. When the arrays are
complete, `array_cache.read` maps the same files into memory.
"""

import contextlib
import io
import json
import os
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Self

import numpy as np
from numpy.typing import DTypeLike

from jaxdist.storage import array_cache
from jaxdist.storage.array_cache import Arrays

JOURNAL = "journal.jsonl"
HEADER_BYTES = 128  # NumPy pads the header of a vector of any length to this size.
READ_COUNT = 1 << 20


class Entry(NamedTuple):
    """A piece of all arrays.

    Attributes:
      note: the JSON value that the writer has stored with it.
      spans: the first index and the length of the piece in each array.
      checksum: the CRC of the piece.
      end: the position in the journal after this entry.
    """

    note: Any
    spans: dict[str, list[int]]
    checksum: int
    end: int


def read_entries(journal: BinaryIO, start: int = 0) -> Iterator[Entry]:
    """The entries from a position of an open journal on, up to the first one that is cut or damaged."""
    journal.seek(start)
    for line in journal:
        checksum, _, text = line.partition(b" ")
        if checksum != b"%08x" % zlib.crc32(text):
            return
        start += len(line)
        note, spans, piece_checksum = json.loads(text)
        yield Entry(note, spans, piece_checksum, start)


class ArrayJournal:
    """The open files of growing arrays; they stay readable if their folder is removed.

    Args:
      folder: the folder, which must exist.
      dtypes: the dtype of each array.
      writes: whether pieces will be appended, after a call of `recover`.

    Attributes:
      sizes: the lengths of the arrays that have been recovered and appended.

    Example:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     for note in ("first", "second"):
      ...         with ArrayJournal(Path(folder), {"x": np.int8}, writes=True) as journal:
      ...             notes = list(journal.recover())
      ...             journal.append({"x": np.arange(2)}, note)
      ...             journal.finish({})
      ...     notes, array_cache.read(Path(folder))["x"].tolist()
      (['first'], [0, 1, 0, 1])
    """

    def __init__(
        self, folder: Path, dtypes: Mapping[str, DTypeLike], *, writes: bool = False
    ) -> None:
        self._folder = folder
        self._dtypes = {name: np.dtype(dtype) for name, dtype in dtypes.items()}
        self.sizes = dict.fromkeys(dtypes, 0)
        self._checksums = dict.fromkeys(dtypes, 0)

        def open_file(path: Path) -> BinaryIO:
            if writes:
                path.touch()
            return stack.enter_context(path.open("r+b" if writes else "rb"))

        with contextlib.ExitStack() as stack:
            self._journal = open_file(folder / JOURNAL)
            self._files = {name: open_file(folder / f"{name}.npy") for name in dtypes}
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def list_entries(self, start: int = 0) -> Iterator[Entry]:
        """See `read_entries`."""
        return read_entries(self._journal, start)

    def measure_read_share(self) -> float:
        """The share of the journal that has been listed."""
        return self._journal.tell() / max(1, os.fstat(self._journal.fileno()).st_size)

    def read_piece(self, entry: Entry) -> Arrays | None:
        """The piece of an entry; None if it is damaged."""
        piece = {name: self._read(name, *span) for name, span in entry.spans.items()}
        is_whole = all(len(piece[name]) == count for name, (_, count) in entry.spans.items())
        return piece if is_whole and _compute_crc(piece) == entry.checksum else None

    def read_from(self, name: str, start: int) -> Iterator[np.ndarray]:
        """An array from an index on, in chunks."""
        for first in range(start, self.sizes[name], READ_COUNT):
            yield self._read(name, first, min(READ_COUNT, self.sizes[name] - first))

    def recover(self) -> Iterator[Any]:
        """Yields the note of each intact piece, with `sizes` at its end. The next piece follows these."""
        end = 0
        for entry in self.list_entries():
            piece = self.read_piece(entry)
            if piece is None:
                break
            self._add_to_totals(piece)
            end = entry.end
            yield entry.note

        self._journal.truncate(end)
        self._journal.seek(end)
        # The arrays are overwritten and not truncated, because another process may have mapped them.
        for name, file in self._files.items():
            file.seek(self._locate(name, self.sizes[name]))

    def append(self, arrays: Arrays, note: object) -> None:
        """Adds a piece to each array, with a note that can be written as JSON."""
        piece = {
            name: np.ascontiguousarray(arrays[name], dtype) for name, dtype in self._dtypes.items()
        }
        spans = {name: [self.sizes[name], len(array)] for name, array in piece.items()}
        for name, array in piece.items():
            self._files[name].write(array.data)
        text = json.dumps([note, spans, _compute_crc(piece)]).encode() + b"\n"
        self._journal.write(b"%08x %b" % (zlib.crc32(text), text))
        self._add_to_totals(piece)

    def flush(self) -> None:
        """Lets the pieces so far survive the end of this process."""
        for file in (*self._files.values(), self._journal):
            file.flush()

    def finish(self, other_arrays: Arrays) -> None:
        """Makes the folder a cache of `array_cache`, with these arrays and some others."""
        self.flush()
        record = array_cache.save_arrays(self._folder, other_arrays)
        for name, file in self._files.items():
            file.truncate(self._locate(name, self.sizes[name]))
            header = io.BytesIO()
            fields = {"descr": self._dtypes[name].str, "shape": (self.sizes[name],)}
            np.lib.format.write_array_header_1_0(header, {**fields, "fortran_order": False})
            assert header.tell() == HEADER_BYTES
            file.seek(0)
            file.write(header.getvalue())
            file.flush()
            checksum = zlib.crc32(header.getvalue(), self._checksums[name])
            record[name] = array_cache.describe_file(Path(file.name), checksum, HEADER_BYTES)
        array_cache.write_record(self._folder, record)

    def _locate(self, name: str, index: int) -> int:
        return HEADER_BYTES + index * self._dtypes[name].itemsize

    def _read(self, name: str, start: int, count: int) -> np.ndarray:
        dtype = self._dtypes[name]
        file = self._files[name]
        file.flush()
        data = os.pread(file.fileno(), count * dtype.itemsize, self._locate(name, start))
        return np.frombuffer(data, dtype, len(data) // dtype.itemsize)

    def _add_to_totals(self, piece: Arrays) -> None:
        for name, array in piece.items():
            self.sizes[name] += len(array)
            self._checksums[name] = zlib.crc32(array.data, self._checksums[name])


def _compute_crc(piece: Arrays) -> int:
    crc = 0
    for array in piece.values():
        crc = zlib.crc32(array.data, crc)
    return crc
