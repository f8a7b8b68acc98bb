"""Reads the serialized examples of a split by index, from TFRecord, ArrayRecord or Parquet files."""

import os
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.progress import track
from jaxdist.data.tfds_reading.selection import (
    CHECKSUM_BYTES,
    HEADER_BYTES,
    Location,
    Selection,
    compute_checksum,
)
from jaxdist.errors import Refused
from jaxdist.storage import atomic, paths
from jaxdist.storage.array_cache import Arrays, load_or_create
from jaxdist.storage.file_versions import FileVersion


class Shard(NamedTuple):
    """The records that a split has of one file.

    Attributes:
      file: the fields of its `RecordFile`.
      indices: those of the records in the file.
      spans: the byte offsets at which they start and end, int64 [records, 2]; None for ArrayRecord.
    """

    file: tuple[str, str, str, str]
    indices: range
    spans: np.ndarray | None

    def locate(self, place: int) -> Location:
        """The location of one of its records."""
        start, end = (0, 0) if self.spans is None else self.spans[place].tolist()
        return self.file, self.indices[place], start, end


class IndexedRecords:
    """The records of several local shards. It holds no open file, so processes can share it.

    Attributes:
      file_versions: those of the shards, if they were downloaded from object storage.
    """

    def __init__(self, shards: Sequence[Shard], file_versions: Sequence[FileVersion] = ()) -> None:
        self.file_versions = file_versions
        self._shards = shards
        self._bounds = np.cumsum([0, *(len(shard.indices) for shard in shards)])

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def __getitem__(self, row: int) -> bytes:
        return self.take(np.array([row]))[0]

    def __getitems__(self, rows: Iterable[int]) -> list[bytes]:
        return list(self.take(np.fromiter(rows, np.int64)))

    def take(self, rows: np.ndarray) -> Selection:
        """Locates some rows, so that any process of this host can read them."""
        return select_rows(rows, self._bounds, self._shards)


def find_shards(rows: np.ndarray, bounds: np.ndarray) -> np.ndarray:
    """The shard of each row, given the first row of each shard and the number of all rows."""
    outside = rows[(rows < 0) | (rows >= bounds[-1])]
    if len(outside):
        raise IndexError(f"example {outside[0]}: expected 0 to {bounds[-1] - 1}")
    return bounds.searchsorted(rows, side="right") - 1


def select_rows(
    rows: np.ndarray, bounds: np.ndarray, shards: Sequence[Shard] | Mapping[int, Shard]
) -> Selection:
    """Locates some rows in shards, which are given by their numbers; see `find_shards`."""
    numbers = find_shards(rows, bounds)
    places = zip(numbers.tolist(), (rows - bounds[numbers]).tolist(), strict=True)
    return Selection([shards[number].locate(place) for number, place in places])


def open_records(folder: Folder, instructions: Sequence[Any], *, file_format: str) -> Any:
    """Opens the records that the `FileInstruction`s of a split select; other files are not read."""
    if file_format not in ("tfrecord", "array_record", "parquet"):
        raise Refused(
            f"{folder.path} is prepared as {file_format}: expected tfrecord, array_record or parquet; keep "
            'it, and prepare a copy in another folder with file_format="array_record"'
        )

    names = [Path(instruction.filename).name for instruction in instructions]
    folder.fetch_files(names)
    shards = []
    for instruction in track(instructions, f"reading the files of {folder.name}"):
        file = folder.fetch_file(Path(instruction.filename).name)
        shards.append(_open_shard(file, instruction, folder, file_format=file_format))
    versions = [folder.get_version(name) for name in names if paths.is_remote(folder.path)]
    return IndexedRecords(shards, versions)


def _open_shard(file: Path, instruction: Any, folder: Folder, *, file_format: str) -> Shard:
    """Indexes a file once, and selects the records of an instruction."""
    records_file = file
    index_folder = folder.cache / "indices" / file.name
    if file_format == "array_record":
        spans = None
    elif file_format == "parquet":
        records_file = folder.cache / "records" / file.name
        spans = load_or_create(index_folder, partial(_unpack_parquet, file, records_file))["spans"]
    else:
        spans = load_or_create(index_folder, partial(_index_tfrecord, file))["spans"]
    return select_records(records_file, spans, instruction, folder, file_format=file_format)


def select_records(
    file: Path, spans: np.ndarray | None, instruction: Any, folder: Folder, *, file_format: str
) -> Shard:
    """Selects the records of an instruction, given the local file and the spans of all its records."""
    origin = folder.path / Path(instruction.filename).name
    if spans is not None and len(spans) != instruction.examples_in_shard:
        raise Refused(
            f"{origin} has {len(spans):,} examples: expected {instruction.examples_in_shard:,}, as "
            "dataset_info.json says; copy the file again, or, if TFDS has written too few rows of Parquet, "
            "prepare the data set in another folder as ArrayRecord"
        )
    indices = range(instruction.skip, instruction.skip + instruction.take)
    if spans is not None:
        # A memory map would hold a file descriptor for each of a thousand shards.
        spans = spans[indices.start : indices.stop].copy()
    return Shard((str(file), str(origin), file_format, folder.cache.name), indices, spans)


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
        except ValueError, OverflowError, MemoryError:  # a damaged length may be huge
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
