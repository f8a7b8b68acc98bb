"""The records of a plain text, JSON, Parquet or Arrow file, which may be larger than memory."""

import contextlib
import io
import itertools
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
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
# JSON has no line break inside of a string, and no two objects without a comma inside of a record. So a
# record begins after this, even if earlier ones are invalid.
LINE_BOUNDARY = re.compile(r"\}[ \t]*\n[ \t\n]*(?=\{)")
NEXT_OBJECT, NEXT_ELEMENT = re.compile(r"\s*(?=\{)"), re.compile(r"\s*,\s*(?=\{)")
SUFFIX = re.compile(r"\.(\w+?)(\.(gz|zstd?|bz2|xz))?$")
BATCH_ROWS = 256
PART_SIZE = 1 << 17
LEAST_SIZE = 256  # Even an empty part takes as long as these characters.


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


class Part(NamedTuple):
    """Consecutive records that another process can parse, unless they are a plain text.

    Attributes:
      read: returns the records.
      size: their approximate number of characters, which is not known for a plain text.
    """

    read: Callable[[], Iterator[Record]]
    size: int


def make_part(records: Sequence[Record], size: int) -> Part:
    """A part of records that are parsed already."""
    return Part(partial(iter, records), size + LEAST_SIZE)


def read(
    file: Path, handle: io.BufferedReader, *, encoding: str | None, keeps_bytes: bool
) -> Iterator[Record]:
    """The records of an open file; see `split`."""
    for part in split(file, handle, encoding=encoding, keeps_bytes=keeps_bytes):
        yield from part.read()


def split(
    file: Path, handle: io.BufferedReader, *, encoding: str | None, keeps_bytes: bool
) -> Iterator[Part]:
    """Cuts an open file into parts with as little parsing as possible; see `byte_streams.decoded`.

    The content tells the format. The name only keeps a damaged file or a table from passing as plain text.

    Raises:
      Refused: the file has another format, or is damaged.
    """
    if byte_streams.format_of(handle.peek()) in (PARQUET, ARROW):
        yield from _split_table(file, handle)
        return
    start, chunks = _peeked(byte_streams.unpacked(file, handle), b"")
    if (kind := byte_streams.format_of(start)) in (PARQUET, ARROW):
        with tempfile.TemporaryFile() as copy:
            copy.writelines(chunks)
            yield from _split_table(file, copy)
        return
    if kind:
        raise Refused(f"{file} is not a text file but {kind}: {EXPECTED}")
    first, texts = _peeked(
        byte_streams.decoded(file, chunks, encoding=encoding, keeps_bytes=keeps_bytes), ""
    )
    suffix = match[1] if (match := SUFFIX.search(file.name.lower())) else ""
    if JSON.match(first) or suffix in ("json", "jsonl", "ndjson"):
        yield from _JsonReader(file, texts).split()
    elif suffix in ("csv", "tsv", "parquet", "arrow"):
        what = f"a {suffix.upper()} table" if suffix.endswith("sv") else "damaged at its first byte"
        raise Refused(f"{file} is {what}: {EXPECTED}; to learn it as plain text, name it .txt")
    elif suffix != "txt" and OTHER_RECORDS.match(first):
        raise Refused(
            f"{file} holds records, but its first line is not JSON: {EXPECTED}; to learn it as plain text, "
            "name it .txt"
        )
    else:
        yield make_part([Record(texts, str(file), PLAIN)], 0)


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


def _split_table(file: Path, handle: IO[bytes]) -> Iterator[Part]:
    import pyarrow as pa

    handle.seek(0)
    magic, packed, number, size = handle.read(4), os.path.getsize(file), 0, 0
    kind = "Parquet" if magic == b"PAR1" else "Arrow"
    handle.seek(8 if magic == b"ARRO" else 0)  # an Arrow file has a stream after its magic bytes
    pending: list[Any] = []
    pending_bytes = 0
    try:
        for batch in _batches(file, handle) if kind == "Parquet" else pa.ipc.open_stream(handle):
            batch.validate(full=True)
            batch_bytes = batch.nbytes
            size += batch_bytes
            limits.check_unpacked(file, packed=packed, unpacked=size)
            count = min(BATCH_ROWS, 1 + PART_SIZE * len(batch) // max(1, batch_bytes))
            for first in range(0, len(batch), count):
                rows = batch if count >= len(batch) else batch.slice(first, count)
                pending.append(rows)
                pending_bytes += batch_bytes * len(rows) // len(batch)
                number += len(rows)
                if pending_bytes >= PART_SIZE:
                    yield _make_table_part(file, kind, pending, number)
                    pending = []
                    pending_bytes = 0
        if pending:
            yield _make_table_part(file, kind, pending, number)
    except Refused:
        raise
    except (pa.ArrowException, OSError, ValueError, OverflowError) as error:
        raise _damaged(file, kind, number, error) from None


def _make_table_part(file: Path, kind: str, batches: Sequence[Any], last_row: int) -> Part:
    """Copies the rows, because a slice would take all of its batch along to another process."""
    import pyarrow as pa

    stream = pa.BufferOutputStream()
    with pa.ipc.new_stream(stream, batches[0].schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
    content = stream.getvalue().to_pybytes()
    earlier_rows = last_row - sum(map(len, batches))
    return Part(partial(_read_rows, file, kind, content, earlier_rows), len(content))


def _read_rows(file: Path, kind: str, content: bytes, number: int) -> Iterator[Record]:
    import pyarrow as pa

    try:
        for batch in pa.ipc.open_stream(content):
            for row in batch.to_pylist():
                number += 1
                yield Record(without_nulls(row), f"row {number} of {file}", kind)
    except (pa.ArrowException, ValueError, OverflowError) as error:
        raise _damaged(file, kind, number, error) from None


def _damaged(file: Path, kind: str, rows: int, error: Exception) -> Refused:
    reason = " ".join(str(error).split())[:120]
    return Refused(
        f"the {kind} file {file} is damaged after {rows:,} rows ({reason}): copy or download it again"
    )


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


def _read_json(file: Path, text: str, line: int, elements: int | None) -> Iterator[Record]:
    """Parses JSON lines that begin in `line`, or the rest of an array after some `elements`."""
    # The message of an error takes time in proportion to the text that is held.
    step = byte_streams.CHUNK_BYTES
    reader = _JsonReader(file, (text[i : i + step] for i in range(0, len(text), step)))
    reader.line = line
    if elements is None:
        return reader.read_lines()
    reader.elements = elements
    return reader.read_elements()


class _JsonReader:
    """Parses or splits JSON lines or the elements of a JSON array, and holds about one part at a time."""

    def __init__(self, file: Path, chunks: Iterator[str]) -> None:
        self.file, self.chunks, self.decoder = file, chunks, json.JSONDecoder()
        self.text, self.position, self.line = "", 0, 1
        self.elements = 0
        self.record_size = 0

    def split(self) -> Iterator[Part]:
        """Parses one record, which may be long or invalid, and then passes over as many as it can."""
        is_array = self._takes("[")
        for record in self.read_elements() if is_array else self.read_lines():
            yield make_part([record], self.record_size)
            while part := self._take_elements() if is_array else self._take_lines():
                yield part

    def read_lines(self) -> Iterator[Record]:
        while self._next_character():
            record = self._record(f"line {self.line} of {self.file}", "JSON lines")
            if record.problem:
                self._skip_line()
            yield record

    def read_elements(self) -> Iterator[Record]:
        while not self._takes("]"):
            if self.elements and not self._takes(","):
                place = f"after record {self.elements} in line {self.line} of {self.file}"
                raise _invalid(place, "Expecting ',' or ']'")
            self._next_character()
            self.elements += 1
            record = self._record(
                f"record {self.elements} in line {self.line} of {self.file}", "JSON array"
            )
            if record.problem:  # Nothing tells where the next element begins.
                raise Refused(f"{record.place}: {record.problem}")
            yield record
        if self._next_character():
            raise _invalid(f"line {self.line} of {self.file}", "Extra data after the array")

    def _take_lines(self) -> Part | None:
        if not self._fills():
            end = len(self.text)
        elif boundary := LINE_BOUNDARY.search(self.text, self.position + PART_SIZE):
            end = boundary.end()
        else:
            end, _ = self._skim(NEXT_OBJECT)
        line = self.line
        text = self._take_text(end)
        return Part(partial(_read_json, self.file, text, line, None), len(text)) if text else None

    def _take_elements(self) -> Part | None:
        self._fills()
        end, count = self._skim(NEXT_ELEMENT)
        if not count:
            return None
        line = self.line
        text = self._take_text(end) + "]"
        part = Part(partial(_read_json, self.file, text, line, self.elements), len(text))
        self.elements += count
        return part

    def _skim(self, separator: re.Pattern[str]) -> tuple[int, int]:
        """The end and the number of the next valid objects, each of which follows a separator."""
        end = self.position
        count = 0
        limit = end + PART_SIZE
        with contextlib.suppress(ValueError, RecursionError):
            while end < limit and (gap := separator.match(self.text, end)):
                _, end = self.decoder.raw_decode(self.text, gap.end())
                count += 1
        return end, count

    def _fills(self) -> bool:
        """Reads until the text holds two parts; returns False if the file ends before."""
        parts = []
        size = len(self.text) - self.position
        while size < 2 * PART_SIZE and (chunk := next(self.chunks, None)) is not None:
            parts.append(chunk)
            size += len(chunk)
        if parts:
            self.text = "".join([self.text[self.position :], *parts])
            self.position = 0
        return size >= 2 * PART_SIZE

    def _take_text(self, end: int) -> str:
        text = self.text[self.position : end]
        self._advance(end)
        return text

    def _record(self, place: str, kind: str) -> Record:
        self.record_size = 0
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
        self.record_size = end - self.position
        limits.check(limits.LINE, self.record_size, place)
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
