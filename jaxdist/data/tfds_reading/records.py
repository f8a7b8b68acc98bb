"""Reads the serialized examples of a split by index, from TFRecord, ArrayRecord or Parquet files."""

import bisect
import dataclasses
import itertools
import os
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import google_crc32c
import numpy as np

from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.progress import track
from jaxdist.errors import Refused
from jaxdist.storage import atomic, paths
from jaxdist.storage.array_cache import Arrays, cached

# In a TFRecord file, a record follows its length and a checksum of that, and precedes its own checksum.
HEADER_BYTES = 12
CHECKSUM_BYTES = 4
CHECKSUM_MASK = 0xA282EAD8


class Shard(NamedTuple):
    """A file, and the byte offsets at which its records start and end, int64 [records, 2]."""

    file: Path
    spans: np.ndarray


class IndexedRecords:
    """The records of several shards. No file stays open, so threads and forked processes can share it."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards = shards
        self._first_rows = [0, *itertools.accumulate(len(shard.spans) for shard in shards)]

    def __len__(self) -> int:
        return self._first_rows[-1]

    def __getitem__(self, row: int) -> bytes:
        if not 0 <= row < len(self):
            raise IndexError(f"example {row}: expected 0 to {len(self) - 1}")
        number = bisect.bisect_right(self._first_rows, row) - 1
        shard = self._shards[number]
        start, end = shard.spans[row - self._first_rows[number]]
        with shard.file.open("rb") as handle:
            handle.seek(start)
            return handle.read(end - start)

    def __getitems__(self, rows: Iterable[int]) -> list[bytes]:
        return [self[row] for row in rows]


def open_records(folder: Folder, instructions: Sequence[Any], *, file_format: str) -> Any:
    """Opens the records that the `FileInstruction`s of a split select; other files are not read."""
    if file_format not in ("tfrecord", "array_record", "parquet"):
        raise Refused(
            f"{folder.path} is prepared as {file_format}: expected tfrecord, array_record or parquet; keep "
            'it, and prepare a copy in another folder with file_format="array_record"'
        )

    shards = []
    for instruction in track(instructions, f"reading the files of {folder.name}"):
        file = folder.fetch_file(Path(instruction.filename).name)
        if file_format == "array_record":
            shards.append(dataclasses.replace(instruction, filename=str(file)))
        else:
            shards.append(_open_shard(file, instruction, folder.cache, file_format=file_format))

    if file_format == "array_record":
        from array_record.python.array_record_data_source import ArrayRecordDataSource

        return ArrayRecordDataSource(shards)
    return IndexedRecords(shards)


def _open_shard(file: Path, instruction: Any, cache: Path, *, file_format: str) -> Shard:
    """Indexes a file once, and selects the records of an instruction."""
    if file_format == "parquet":
        records_file = cache / "records" / file.name
        make_index = partial(_unpack_parquet, file, records_file)
    else:
        records_file = file
        make_index = partial(_index_tfrecord, file)

    spans = cached(cache / "indices" / file.name, make_index)["spans"]
    if len(spans) != instruction.examples_in_shard:
        raise Refused(
            f"{file} has {len(spans):,} examples: expected {instruction.examples_in_shard:,}, as "
            "dataset_info.json says; copy the file again, or, if TFDS has written too few rows of Parquet, "
            "prepare the data set in another folder as ArrayRecord"
        )
    # A memory map would hold a file descriptor for each of a thousand shards.
    return Shard(records_file, spans[instruction.skip : instruction.skip + instruction.take].copy())


def _index_tfrecord(file: Path) -> Arrays:
    """Finds the records with Grain's reader, and verifies their checksums, which Grain ignores."""
    from grain.experimental import TFRecordIterDataset

    spans = []
    start = HEADER_BYTES
    with file.open("rb") as handle:
        try:
            for record in TFRecordIterDataset(str(file)):
                end = start + len(record)
                if os.pread(handle.fileno(), CHECKSUM_BYTES, end) != _compute_checksum(record):
                    raise Refused("wrong checksum")
                spans.append((start, end))
                start = end + CHECKSUM_BYTES + HEADER_BYTES
        except (ValueError, OverflowError, MemoryError):  # a damaged length may be huge
            raise Refused(
                f"{file} is damaged at record {len(spans) + 1:,}: copy the file again"
            ) from None
    return {"spans": np.array(spans, np.int64).reshape(-1, 2)}


def _compute_checksum(record: bytes) -> bytes:
    """Computes the masked CRC-32C of the TFRecord format."""
    crc = google_crc32c.value(record)
    rotated = (crc >> 15) | (crc << 17)
    return ((rotated + CHECKSUM_MASK) % 2**32).to_bytes(CHECKSUM_BYTES, "little")


def _unpack_parquet(file: Path, target: Path) -> Arrays:
    """Writes the records of a Parquet file, which has no random access, one after the other."""
    import pyarrow
    from pyarrow import parquet

    spans = []
    with paths.explain_os_errors(target.parent, target.name):
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            with parquet.ParquetFile(file) as table, atomic.replacing(target) as handle:
                for batch in table.iter_batches(batch_size=256):
                    for record in batch.column(0).to_pylist():
                        spans.append((handle.tell(), handle.tell() + len(record)))
                        handle.write(record)
        except pyarrow.ArrowInvalid:
            raise Refused(f"{file} is damaged: copy the file again") from None
    return {"spans": np.array(spans, np.int64).reshape(-1, 2)}
