"""Reads the serialized examples of a split by index, from TFRecord, ArrayRecord or Parquet files."""

import os
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.progress import track
from jaxdist.data.tfds_reading.selection import (
    CHECKSUM_BYTES,
    HEADER_BYTES,
    Selection,
    compute_checksum,
)
from jaxdist.errors import Refused
from jaxdist.storage import atomic, paths
from jaxdist.storage.array_cache import Arrays, cached


class Shard(NamedTuple):
    """The records that a split has of one file.

    Attributes:
      file: the fields of its `RecordFile`.
      records: for each record its index in the file, and the byte offsets of its start and end.
    """

    file: tuple[str, str, str, str]
    records: np.ndarray


class IndexedRecords:
    """The records of several local shards. It holds no open file, so processes can share it."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._files = [shard.file for shard in shards]
        self._ends = np.cumsum([len(shard.records) for shard in shards])
        self._records = np.concatenate([shard.records for shard in shards])

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, row: int) -> bytes:
        return self.take(np.array([row]))[0]

    def __getitems__(self, rows: Iterable[int]) -> list[bytes]:
        return list(self.take(np.fromiter(rows, np.int64)))

    def take(self, rows: np.ndarray) -> Selection:
        """Locates some rows, so that any process of this host can read them."""
        files = [self._files[number] for number in find_shards(rows, self._ends).tolist()]
        return Selection(list(zip(files, *self._records[rows].T.tolist(), strict=True)))


def find_shards(rows: np.ndarray, ends: np.ndarray) -> np.ndarray:
    """The shard of each row, given the row at which each shard ends."""
    outside = rows[(rows < 0) | (rows >= ends[-1])]
    if len(outside):
        raise IndexError(f"example {outside[0]}: expected 0 to {ends[-1] - 1}")
    return ends.searchsorted(rows, side="right")


def open_records(folder: Folder, instructions: Sequence[Any], *, file_format: str) -> Any:
    """Opens the records that the `FileInstruction`s of a split select; other files are not read."""
    if file_format not in ("tfrecord", "array_record", "parquet"):
        raise Refused(
            f"{folder.path} is prepared as {file_format}: expected tfrecord, array_record or parquet; keep "
            'it, and prepare a copy in another folder with file_format="array_record"'
        )

    folder.fetch_files(Path(instruction.filename).name for instruction in instructions)
    shards = []
    for instruction in track(instructions, f"reading the files of {folder.name}"):
        file = folder.fetch_file(Path(instruction.filename).name)
        shards.append(_open_shard(file, instruction, folder, file_format=file_format))
    return IndexedRecords(shards)


def _open_shard(file: Path, instruction: Any, folder: Folder, *, file_format: str) -> Shard:
    """Indexes a file once, and selects the records of an instruction."""
    records_file = file
    index_folder = folder.cache / "indices" / file.name
    if file_format == "array_record":
        spans = np.zeros((instruction.examples_in_shard, 2), np.int64)
    elif file_format == "parquet":
        records_file = folder.cache / "records" / file.name
        spans = cached(index_folder, partial(_unpack_parquet, file, records_file))["spans"]
    else:
        spans = cached(index_folder, partial(_index_tfrecord, file))["spans"]
    return select_records(records_file, spans, instruction, folder, file_format=file_format)


def select_records(
    file: Path, spans: np.ndarray, instruction: Any, folder: Folder, *, file_format: str
) -> Shard:
    """Selects the records of an instruction, given the local file and the spans of all its records."""
    origin = folder.path / Path(instruction.filename).name
    if len(spans) != instruction.examples_in_shard:
        raise Refused(
            f"{origin} has {len(spans):,} examples: expected {instruction.examples_in_shard:,}, as "
            "dataset_info.json says; copy the file again, or, if TFDS has written too few rows of Parquet, "
            "prepare the data set in another folder as ArrayRecord"
        )
    indices = np.arange(instruction.skip, instruction.skip + instruction.take)
    fields = (str(file), str(origin), file_format, folder.cache.name)
    return Shard(fields, np.column_stack([indices, spans[indices]]))


def _index_tfrecord(file: Path) -> Arrays:
    """Finds the records with Grain's reader, and verifies their checksums, which Grain ignores."""
    from grain.experimental import TFRecordIterDataset

    spans = []
    start = HEADER_BYTES
    with file.open("rb") as handle:
        try:
            for record in TFRecordIterDataset(str(file)):
                end = start + len(record)
                if os.pread(handle.fileno(), CHECKSUM_BYTES, end) != compute_checksum(record):
                    raise Refused("wrong checksum")
                spans.append((start, end))
                start = end + CHECKSUM_BYTES + HEADER_BYTES
        except (ValueError, OverflowError, MemoryError):  # a damaged length may be huge
            raise Refused(
                f"{file} is damaged at record {len(spans) + 1:,}: copy the file again"
            ) from None
    return {"spans": np.array(spans, np.int64).reshape(-1, 2)}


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
