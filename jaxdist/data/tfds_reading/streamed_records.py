"""The serialized examples of a split whose shards are fetched and indexed only while they are read."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data.tfds_reading import records
from jaxdist.data.tfds_reading.folder import Folder, make_key
from jaxdist.data.tfds_reading.selection import (
    CHECKSUM_BYTES,
    HEADER_BYTES,
    Selection,
    compute_checksum,
)
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.storage.shard_fetcher import ShardFetcher

LENGTH_BYTES = HEADER_BYTES - CHECKSUM_BYTES


class StreamedRecords:
    """Like `records.IndexedRecords`, but its reader should stay within a few shards at a time.

    Attributes:
      sizes: the number of examples in each shard.
      file_versions: those of the shards.
      digest: a hash of their names and sizes, which is all that a run of release 0.6.0 has recorded.
    """

    def __init__(self, folder: Folder, instructions: Sequence[Any], *, file_format: str) -> None:
        if file_format not in ("tfrecord", "array_record"):
            raise Refused(
                f"{folder.path} is prepared as {file_format}: expected tfrecord or array_record for "
                'streaming; prepare a copy in another folder with file_format="array_record"'
            )
        self._folder = folder
        self._instructions = instructions
        self._file_format = file_format
        self.sizes = np.array([instruction.take for instruction in instructions], np.int64)
        self._bounds = np.cumulative_sum(self.sizes, include_initial=True)

        names = [Path(instruction.filename).name for instruction in instructions]
        parts = [(instruction.skip, instruction.take) for instruction in instructions]
        self.file_versions = [folder.get_version(name) for name in names]
        self.digest = make_key(names, [x.size_bytes for x in self.file_versions], parts)
        self._fetcher = ShardFetcher(
            folder.name,
            [folder.locate_shard(name) for name in names].__getitem__,
            self._open_shard,
            is_remote=paths.is_remote(folder.path),
        )

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def __getitem__(self, row: int) -> bytes:
        return self.take(np.array([row]))[0]

    def __getitems__(self, rows: Iterable[int]) -> list[bytes]:
        return list(self.take(np.fromiter(rows, np.int64)))

    def begin_batch(
        self, rows: np.ndarray, *, upcoming: Sequence[int] = (), later_batches: int = 0
    ) -> None:
        """Announces the rows that `take` will be asked for; see `ShardFetcher.begin_batch`."""
        shards = self.find_shards(rows.ravel()).tolist()
        self._fetcher.begin_batch(shards, upcoming=upcoming, later_batches=later_batches)

    def take(self, rows: np.ndarray) -> Selection:
        """Waits for the shards of some rows, and locates the rows for any process of this host."""
        shards = self._fetcher.get(self.find_shards(rows).tolist())
        return records.select_rows(rows, self._bounds, shards)

    def find_shards(self, rows: np.ndarray) -> np.ndarray:
        """The shard of each row."""
        return records.find_shards(rows, self._bounds)

    def get_rows(self, shard: int) -> range:
        """The rows of a shard."""
        return range(self._bounds[shard], self._bounds[shard + 1])

    def _open_shard(self, number: int, file: Path) -> records.Shard:
        instruction = self._instructions[number]
        spans = None
        if self._file_format == "tfrecord":
            spans = _read_spans(file, origin=self._folder.path / Path(instruction.filename).name)
        return records.select_records(
            file, spans, instruction, self._folder, file_format=self._file_format
        )


def _read_spans(file: Path, *, origin: Path) -> np.ndarray:
    """Finds the records of a TFRecord file by their headers. Each record is verified when it is read."""
    spans = []
    position = 0
    with file.open("rb") as handle:
        size_bytes = os.fstat(handle.fileno()).st_size
        while position < size_bytes:
            header = os.pread(handle.fileno(), HEADER_BYTES, position)
            length = header[:LENGTH_BYTES]
            start = position + HEADER_BYTES
            end = start + int.from_bytes(length, "little")
            position = end + CHECKSUM_BYTES
            if header[LENGTH_BYTES:] != compute_checksum(length) or position > size_bytes:
                raise Refused(
                    f"{origin} is damaged at record {len(spans) + 1:,}: copy the file again"
                )
            spans.append((start, end))
    return np.array(spans, np.int64).reshape(-1, 2)
