"""The records of a plain text, JSON, Parquet or Arrow file, which may be larger than memory."""

import io
import itertools
import json
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple

from jaxdist import limits
from jaxdist.data.readers import byte_streams
from jaxdist.data.readers.byte_streams import ARROW, PARQUET
from jaxdist.errors import Refused

PLAIN = "plain text"
EXPECTED = "expected plain text, JSON lines, a JSON array or Parquet"
INVALID = "it is not valid JSON ({}); correct it, or copy the file again"
STRING = r'"(?:[^"\\\n]|\\.)*+"'
# An object with a key, or an array of objects or strings. Prose may begin with "[1]" or "{{Infobox".
JSON = re.compile(rf'[\s\[]*+\{{\s*{STRING}\s*:|\s*\[\s*{STRING}\s*,\s*"')
# Lines of Python's dicts, JSON lines whose first one is cut, and a YAML list of the usual records.
OTHER_RECORDS = re.compile(
    r"""(.*\}\n)?(\{["']\w+["']:.*\}\n){2}|(---\n)?- (instruction|messages|conversations|prompt|text):"""
)
SPACE = re.compile(r"[\s\ufeff]*")
SUFFIX = re.compile(r"\.(\w+?)(\.(gz|zstd?|bz2|xz))?$")
BATCH_ROWS = 256


class Record(NamedTuple):
    """A record of a file.

    Attributes:
      value: what JSON or Arrow holds. A plain text is one record, whose value iterates over its chunks.
      place: where it is, such as "line 3 of a.jsonl".
      format: the name of the file's format.
      file_number: the position of its file among those that are read together, from 0.
      problem: why a line cannot be parsed; it has no value then.
    """

    value: Any
    place: str
    format: str
    file_number: int = 0
    problem: str = ""


def read(
    file: Path, handle: io.BufferedReader, *, encoding: str | None, keeps_bytes: bool
) -> Iterator[Record]:
    """The records of an open file; see `byte_streams.decoded` for the options.

    The content tells the format. The name only keeps a damaged file or a table from passing as plain text.

    Raises:
      Refused: the file has another format, or is damaged.
    """
    if byte_streams.format_of(handle.peek()) in (PARQUET, ARROW):
        yield from _rows(file, handle)
        return
    start, chunks = _peeked(byte_streams.unpacked(file, handle), b"")
    if (kind := byte_streams.format_of(start)) in (PARQUET, ARROW):
        with tempfile.TemporaryFile() as copy:
            copy.writelines(chunks)
            yield from _rows(file, copy)
        return
    if kind:
        raise Refused(f"{file} is not a text file but {kind}: {EXPECTED}")
    first, texts = _peeked(
        byte_streams.decoded(file, chunks, encoding=encoding, keeps_bytes=keeps_bytes), ""
    )
    suffix = match[1] if (match := SUFFIX.search(file.name.lower())) else ""
    if JSON.match(first) or suffix in ("json", "jsonl", "ndjson"):
        yield from _JsonReader(file, texts).records()
    elif suffix in ("csv", "tsv", "parquet", "arrow"):
        what = f"a {suffix.upper()} table" if suffix.endswith("sv") else "damaged at its first byte"
        raise Refused(f"{file} is {what}: {EXPECTED}; to learn it as plain text, name it .txt")
    elif suffix != "txt" and OTHER_RECORDS.match(first):
        raise Refused(
            f"{file} holds records, but its first line is not JSON: {EXPECTED}; to learn it as plain text, "
            "name it .txt"
        )
    else:
        yield Record(texts, str(file), PLAIN)


def without_nulls(value: Any) -> Any:
    """Removes the nulls with which Arrow gives all objects of a column the same keys.

    >>> without_nulls([{"city": "Oslo", "day": None}])
    [{'city': 'Oslo'}]
    """
    if isinstance(value, dict):
        return {name: without_nulls(x) for name, x in value.items() if x is not None}
    return [*map(without_nulls, value)] if isinstance(value, list) else value


def _peeked(items: Iterator[Any], default: Any) -> tuple[Any, Iterator[Any]]:
    first = next(items, default)
    return first, itertools.chain([first], items)


def _rows(file: Path, handle: IO[bytes]) -> Iterator[Record]:
    import pyarrow as pa

    handle.seek(0)
    magic, packed, number, size = handle.read(4), os.path.getsize(file), 0, 0
    kind = "Parquet" if magic == b"PAR1" else "Arrow"
    handle.seek(8 if magic == b"ARRO" else 0)  # an Arrow file has a stream after its magic bytes
    try:
        for batch in _batches(file, handle) if kind == "Parquet" else pa.ipc.open_stream(handle):
            batch.validate(full=True)
            size += batch.nbytes
            limits.check_unpacked(file, packed=packed, unpacked=size)
            for first in range(0, len(batch), BATCH_ROWS):
                for row in batch.slice(first, BATCH_ROWS).to_pylist():
                    number += 1
                    yield Record(without_nulls(row), f"row {number} of {file}", kind)
    except Refused:
        raise
    except (pa.ArrowException, OSError, ValueError, OverflowError) as error:
        reason = " ".join(str(error).split())[:120]
        raise Refused(
            f"the {kind} file {file} is damaged after {number:,} rows ({reason}): copy or download it again"
        ) from None


def _batches(file: Path, handle: IO[bytes]) -> Iterator[Any]:
    from pyarrow import parquet

    table = parquet.ParquetFile(
        handle, buffer_size=limits.MIB, pre_buffer=False, page_checksum_verification=True
    )
    sizes = [table.metadata.row_group(i).total_byte_size for i in range(table.num_row_groups)]
    limits.check_unpacked(file, packed=os.path.getsize(file), unpacked=sum(sizes))
    for group, size in enumerate(sizes):
        # With a dictionary, every row may repeat a value that is as large as its whole group.
        rows = min(BATCH_ROWS, 1 + limits.UNPACKED_BYTES.most // max(1, size))
        yield from table.iter_batches(rows, row_groups=[group], use_threads=False)


class _JsonReader:
    """Parses JSON lines or the elements of a JSON array, and holds about one record at a time."""

    def __init__(self, file: Path, chunks: Iterator[str]) -> None:
        self.file, self.chunks, self.decoder = file, chunks, json.JSONDecoder()
        self.text, self.position, self.line = "", 0, 1

    def records(self) -> Iterator[Record]:
        if not self._takes("["):
            while self._next_character():
                record = self._record(f"line {self.line} of {self.file}", "JSON lines")
                yield record
                if record.problem:
                    self._skip_line()
            return
        for number in itertools.count(1):
            if self._takes("]"):
                break
            if number > 1 and not self._takes(","):
                place = f"after record {number - 1} in line {self.line} of {self.file}"
                raise _invalid(place, "Expecting ',' or ']'")
            self._next_character()
            record = self._record(
                f"record {number} in line {self.line} of {self.file}", "JSON array"
            )
            if record.problem:  # Nothing tells where the next element begins.
                raise Refused(f"{record.place}: {record.problem}")
            yield record
        if self._next_character():
            raise _invalid(f"line {self.line} of {self.file}", "Extra data after the array")

    def _record(self, place: str, kind: str) -> Record:
        while True:
            try:
                value, end = self.decoder.raw_decode(self.text, self.position)
                break
            except json.JSONDecodeError as error:
                # An error in the last characters may be a literal or an escape that the chunk has cut.
                is_cut = error.msg.startswith("Unterminated") or error.pos > len(self.text) - 16
                reason = f"{error.msg.removesuffix(' at')} at character {error.pos - self.position + 1:,}"
            except RecursionError:
                raise limits.too_deep(place) from None
            except ValueError:
                is_cut, reason = False, "A number has too many digits"
            limits.check(limits.LINE, len(self.text) - self.position, f"the beginning of {place}")
            if not is_cut or not self._reads_more():
                return Record(None, place, kind, problem=INVALID.format(reason))
        limits.check(limits.LINE, end - self.position, place)
        limits.check_nesting(value, place)
        self._advance(end)
        return Record(value, place, kind)

    def _skip_line(self) -> None:
        while self.text.find("\n", self.position) < 0:
            self.position = len(self.text)
            if not self._reads_more():
                return
        self.position = self.text.index("\n", self.position)

    def _takes(self, character: str) -> bool:
        is_next = self._next_character() == character
        self.position += is_next
        return is_next

    def _next_character(self) -> str:
        """Skips white space; the result is empty at the end of the file."""
        while space := SPACE.match(self.text, self.position):
            self._advance(space.end())
            if self.position < len(self.text) or not self._reads_more():
                break
        return self.text[self.position : self.position + 1]

    def _advance(self, position: int) -> None:
        self.line += self.text.count("\n", self.position, position)
        self.position = position

    def _reads_more(self) -> bool:
        """Doubles the unparsed text, so that all attempts at a long record take linear time."""
        parts, added = [self.text[self.position :]], 0
        for chunk in self.chunks:
            parts.append(chunk)
            if (added := added + len(chunk)) > len(parts[0]):
                break
        self.text, self.position = "".join(parts), 0
        return added > 0


def _invalid(place: str, reason: str) -> Refused:
    return Refused(f"{place}: {INVALID.format(reason)}")
