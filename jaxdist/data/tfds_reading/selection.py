"""Reads some records of local files, in any process; it imports neither JAX, TFDS nor Grain."""

import collections
import os
import resource
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import google_crc32c

from jaxdist.errors import Refused

# In a TFRecord file, a record follows its length and a checksum of that, and precedes its own checksum.
HEADER_BYTES = 12
CHECKSUM_BYTES = 4
CHECKSUM_MASK = 0xA282EAD8
MOST_OPEN_READERS = 4096


class RecordFile(NamedTuple):
    """A local file of records.

    Attributes:
      path: where it is read.
      origin: the file or URL that it comes from, for messages.
      file_format: that of the origin. The records of a Parquet file have been unpacked into `path`.
      version: changes with the content, so that no reader of an earlier file is used.
    """

    path: str
    origin: str
    file_format: str
    version: str


# The fields of a `RecordFile`, the index of a record in it, and the byte offsets of the record's start and
# end, which ArrayRecord does not use. Plain tuples are sent to a process several times faster.
Location = tuple[tuple[str, str, str, str], int, int, int]


class Selection:
    """The serialized examples of some rows of a split. It holds only their locations."""

    def __init__(self, locations: Sequence[Location]) -> None:
        self.locations = locations

    def __len__(self) -> int:
        return len(self.locations)

    def __getitem__(self, i: int) -> bytes:
        """Reads an example.

        Raises:
          Refused: its file is damaged or missing.
        """
        fields, index, start, end = self.locations[i]
        file = RecordFile(*fields)
        try:
            if file.file_format == "array_record":
                return _readers.read(file, index)
            return _read_span(file, start, end)
        except RuntimeError, ValueError, IndexError:
            problem = f"is damaged at record {index + 1:,}: copy the file again"
        except OSError as error:
            problem = f"cannot be read at record {index + 1:,}: {error.strerror} ({file.path})"
        raise Refused(f"{file.origin} {problem}")

    def __iter__(self) -> Iterator[bytes]:
        return (self[i] for i in range(len(self)))

    def describe(self, i: int) -> str:
        """Names an example for a message; records are counted from 1."""
        fields, index, _, _ = self.locations[i]
        return f"record {index + 1:,} of {RecordFile(*fields).origin}"


def compute_checksum(data: bytes) -> bytes:
    """Computes the masked CRC-32C of the TFRecord format."""
    crc = google_crc32c.value(data)
    rotated = (crc >> 15) | (crc << 17)
    return ((rotated + CHECKSUM_MASK) % 2**32).to_bytes(CHECKSUM_BYTES, "little")


def _read_span(file: RecordFile, start: int, end: int) -> bytes:
    descriptor = os.open(file.path, os.O_RDONLY)
    try:
        record = os.pread(descriptor, end - start, start)
        checksum = os.pread(descriptor, CHECKSUM_BYTES, end)
    finally:
        os.close(descriptor)
    if len(record) < end - start:
        raise Refused("truncated file")
    if file.file_format == "tfrecord" and checksum != compute_checksum(record):
        raise Refused("wrong checksum")
    return record


class _OpenReaders:
    """The ArrayRecord readers that this process has used last. Opening one reads the index of its file."""

    def __init__(self) -> None:
        self._readers: collections.OrderedDict[RecordFile, Any] = collections.OrderedDict()
        self._lock = threading.Lock()

    def read(self, file: RecordFile, index: int) -> bytes:
        try:
            return self._read_once(file, index)
        except RuntimeError:  # the cache may have evicted the open file, and fetched it again
            with self._lock:
                self._readers.pop(file, None)
            return self._read_once(file, index)

    def _read_once(self, file: RecordFile, index: int) -> bytes:
        (record,) = self._open(file).read([index])
        if not record:  # the reader reports no error if its file was cut after it was opened
            raise RuntimeError("truncated file")
        return record

    def _open(self, file: RecordFile) -> Any:
        with self._lock:
            if file not in self._readers:
                descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
                if len(self._readers) >= min(descriptors // 2, MOST_OPEN_READERS):
                    self._readers.popitem(last=False)  # it closes its file once no thread uses it
                self._readers[file] = _open_array_record(file.path)
            self._readers.move_to_end(file)
            return self._readers[file]


def _open_array_record(path: str) -> Any:
    from array_record.python import array_record_data_source

    package: Any = array_record_data_source  # type checkers cannot see the compiled module
    os.stat(path)  # the reader would report a missing file like a damaged one
    reader = package.array_record_module.ArrayRecordReader(
        path, options="readahead_buffer_size:0", file_reader_buffer_size=32768
    )
    if not reader.ok():
        raise Refused("damaged index")
    return reader


_readers = _OpenReaders()
