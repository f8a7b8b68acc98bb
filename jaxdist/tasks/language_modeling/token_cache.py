"""Keeps the tokens of a source on disk, so that each file is tokenized once and may be larger than memory.

A corpus has one folder, whose arrays are those of its files one after another. A journal tells which segment
of which file each piece is from. So the work continues after a kill, and another corpus can copy a file.
"""

import contextlib
import datetime
import hashlib
import itertools
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers import records
from jaxdist.data.readers.byte_streams import open_file
from jaxdist.errors import Refused
from jaxdist.storage import array_cache, home, paths
from jaxdist.storage.array_cache import Arrays
from jaxdist.storage.array_journal import JOURNAL, ArrayJournal
from jaxdist.tasks.language_modeling import earlier_tokens, examples, sources, token_blocks
from jaxdist.tasks.language_modeling.earlier_tokens import Copy, Note, Version
from jaxdist.tasks.language_modeling.examples import Reader
from jaxdist.tasks.language_modeling.token_blocks import Encoded, Encoding, Position
from jaxdist.type_aliases import StrPath

FORMAT = 6  # Increase it when the arrays or the parts of a file are made differently.
CHANGED = "another program has changed the cached tokens in {}: run the same command again"
POSITIONS = ("ends", "inner", "file_starts")  # These arrays hold indices of the array "tokens".

# `complete(arrays, read_earlier)` may change the arrays of the last of several segments of a file.
# `read_earlier(start)` yields the file's earlier tokens from an index on.
Completion = Callable[[Arrays, Callable[[int], Iterator[np.ndarray]]], None]


class Cache(NamedTuple):
    """The arrays of a corpus.

    Attributes:
      arrays: those of the encoding, and "file_ends", the number of tokens up to the end of each file.
      folder: their folder. Its subfolders are removed when the corpus changes.
    """

    arrays: Arrays
    folder: Path


class _Rows(NamedTuple):
    """Records in Python.

    Attributes:
      digest: the hash of their content.
      parts: the number of rows and of characters of each part.
      may_send: whether they have only values that another process can receive.
    """

    digest: str
    parts: list[tuple[int, int]]
    may_send: bool


def load(
    reader: Reader,
    encoding: Encoding,
    *,
    complete: Completion | None = None,
) -> Cache:
    """Maps the arrays of a source. One of the processes that share the cache makes what is missing.

    Args:
      reader: the source. It gets the summary of all records.
      encoding: how the arrays are made.
      complete: see `Completion`.

    Raises:
      Refused: the source cannot be read, or has too many bad records.
    """
    source, options = reader.source, reader.options
    rows = _scan_rows(source.rows)
    versions = [_find_version(file) for file in source.files] or [(rows.digest, ())]
    settings = options.columns, options.encoding, records.PART_SIZE, FORMAT
    family = _find_root(options.cache) / f"{encoding.name}-{make_key(settings, encoding.about)}"
    name = source.files[0].name[:60] if source.files else "records"
    folder = family / f"{name}-{make_key(versions)}"

    def build(place: Path) -> Arrays:
        with paths.explain_os_errors(place.parent, "the tokens"):
            return _Builder(reader, encoding, complete, versions, rows).build(place)

    arrays = array_cache.read(folder)
    if not arrays:
        with array_cache.lock_folder(folder):
            arrays = array_cache.read(folder)  # Another process may have made them meanwhile.
            if not arrays and os.access(folder if folder.exists() else family, os.W_OK):
                arrays = build(folder)
    if not arrays:
        with tempfile.TemporaryDirectory() as temporary:
            arrays = build(Path(temporary, "tokens"))

    reader.merge(json.loads(arrays["summary"].tobytes()))
    reader.bad_records.check()
    return Cache(arrays, folder)


class _Builder:
    """Appends the segments of a corpus to its journal: recovered, copied or newly tokenized."""

    def __init__(
        self,
        reader: Reader,
        encoding: Encoding,
        complete: Completion | None,
        versions: list[Version],
        rows: _Rows,
    ) -> None:
        self._reader = Reader(reader.source, reader.options)
        self._encoding = encoding
        self._complete = complete
        self._versions = versions
        self._rows = rows
        self._progress = sources.Progress()
        self._file_ends: list[int] = []
        self._position: Position | None = None  # in the file after those that have ended

    def build(self, folder: Path) -> Arrays:
        """Completes the arrays in a folder, and maps them."""
        relatives = earlier_tokens.find_relatives(folder, self._versions)
        if not (folder / JOURNAL).exists():
            shutil.rmtree(folder, ignore_errors=True)
            earlier_tokens.adopt_beginning(folder, self._versions, relatives)
        folder.mkdir(exist_ok=True)
        (folder / array_cache.RECORD).unlink(missing_ok=True)
        for subfolder in filter(Path.is_dir, folder.iterdir()):
            shutil.rmtree(subfolder, ignore_errors=True)

        with contextlib.ExitStack() as stack:
            stack.callback(_remove_if_empty, folder)
            journal = stack.enter_context(ArrayJournal(folder, self._encoding.dtypes, writes=True))
            for note in journal.recover():
                self._advance(journal, Note(*note))
                self._progress.report(earlier_tokens.CHECKING, journal.measure_read_share())

            wanted = set(self._versions[len(self._file_ends) :])
            if self._position is not None:  # A copy would begin this file again.
                wanted.remove(self._versions[len(self._file_ends)])
            copies = earlier_tokens.find_copies(relatives, wanted, self._encoding.dtypes, stack)
            used = {copy.folder for copy in copies.values()}
            unused = {other: theirs for other, theirs in relatives.items() if other not in used}
            earlier_tokens.remove_outdated(unused, self._versions)
            self._append_files(journal, copies, stack)
            earlier_tokens.remove_outdated({x: relatives[x] for x in used}, self._versions)

            summary = as_array(self._reader.summarize())
            journal.finish({"summary": summary, "file_ends": np.array(self._file_ends)})
        if arrays := array_cache.read(folder):
            return arrays
        raise Refused(CHANGED.format(folder))

    def _append_files(
        self, journal: ArrayJournal, copies: dict[Version, Copy], stack: contextlib.ExitStack
    ) -> None:
        numbers = range(len(self._file_ends), len(self._versions))
        starts: dict[int, Position | None] = {}
        for number in numbers:
            copy = copies.get(self._versions[number])
            if copy is None:
                starts[number] = self._position if number == numbers[0] else None
            elif copy.position is not None:
                starts[number] = copy.position

        segments = stack.enter_context(contextlib.closing(self._tokenize(journal, starts)))
        for number in numbers:
            if copy := copies.get(self._versions[number]):
                for segment in _read_copy(copy):
                    self._append(journal, segment)
                    self._progress.report(earlier_tokens.COPYING, copy.journal.measure_read_share())
            while len(self._file_ends) == number:
                segment = next(segments)
                if self._complete and self._position is not None and segment.position is None:
                    start = self._file_ends[-1] if number else 0
                    self._complete(
                        segment.arrays,
                        lambda x, start=start: journal.read_from("tokens", start + x),
                    )
                self._append(journal, segment)
            self._progress.report(self._name_file(number), 1)

    def _tokenize(
        self, journal: ArrayJournal, starts: dict[int, Position | None]
    ) -> Generator[Encoded]:
        """The segments of some files, each from its position on."""
        files = self._reader.source.files
        if files:
            examples.check_no_shards(files[number] for number in starts)
        blocks = token_blocks.make_blocks(itertools.starmap(self._split, starts.items()))
        results = token_blocks.encode_blocks(
            blocks, self._reader, self._encoding, may_send=self._rows.may_send
        )
        with contextlib.closing(results):
            for block in results:
                yield from block
                journal.flush()

    def _split(self, number: int, start: Position | None) -> token_blocks.Parts:
        files = self._reader.source.files
        if not files:
            return token_blocks.split_rows(self._reader, self._rows.parts, start)
        _, (size, *_) = self._versions[number]
        name = self._name_file(number)
        return token_blocks.split_file(
            files[number],
            start,
            size=size,
            options=self._reader.options,
            cut_text=self._encoding.cut_text,
            report=lambda items, handle: self._progress.of_file(items, name, handle),
        )

    def _name_file(self, number: int) -> str:
        source = self._reader.source
        if not source.files:
            return source.name
        return f"{source.files[number]}, file {number + 1:,} of {len(source.files):,}"

    def _append(self, journal: ArrayJournal, segment: Encoded) -> None:
        note = Note(*self._versions[len(self._file_ends)], segment.position, segment.summary)
        journal.append(_shift(segment.arrays, journal.sizes["tokens"]), note)
        self._advance(journal, note)

    def _advance(self, journal: ArrayJournal, note: Note) -> None:
        self._reader.merge(note.summary)
        self._position = note.position
        if note.position is None:
            self._file_ends.append(journal.sizes["tokens"])


def _read_copy(copy: Copy) -> Iterator[Encoded]:
    for entry in itertools.islice(copy.journal.list_entries(copy.start), copy.segments):
        note = Note(*entry.note)
        arrays = copy.journal.read_piece(entry)
        if arrays is None:
            raise Refused(CHANGED.format(copy.folder))
        yield Encoded(_shift(arrays, -entry.spans["tokens"][0]), note.summary, note.position)


def _shift(arrays: Arrays, offset: int) -> Arrays:
    return {name: x + offset if name in POSITIONS else x for name, x in arrays.items()}


def _remove_if_empty(folder: Path) -> None:
    with contextlib.suppress(OSError):
        if not (folder / JOURNAL).stat().st_size:
            shutil.rmtree(folder)


def _scan_rows(rows: Any) -> _Rows:
    may_send = True

    def as_json(value: Any) -> Any:
        nonlocal may_send
        if isinstance(value, np.ndarray | np.generic):
            return value.tolist()
        if isinstance(value, bytes | datetime.date):
            return str(value)
        may_send = False
        return {**value} if hasattr(value, "keys") else str(value)

    encoder = json.JSONEncoder(default=as_json, skipkeys=True)
    digest = hashlib.sha256()
    parts = []
    count = size = 0
    for row in rows:
        text = encoder.encode(row).encode()
        digest.update(text)
        count += 1
        size += len(text)
        if size >= records.PART_SIZE:
            parts.append((count, size))
            count = size = 0
    return _Rows(digest.hexdigest(), [*parts, (count, size)], may_send)


def _find_version(file: Path) -> Version:
    """The file is always opened, so that a run's record always lists it."""
    if file.is_fifo():
        raise Refused(f"{file} is a pipe, which can be read only once: save it as a file")
    with open_file(file) as handle:
        about = os.fstat(handle.fileno())
    # Archives and `cp -p` set the modification time, but cannot set the time of the last change.
    return os.path.abspath(file), (about.st_size, about.st_mtime_ns, about.st_ctime_ns)


def _find_root(cache: StrPath | None) -> Path:
    if cache is not None:
        return home.expand_home(os.fspath(cache))
    return (home.cache_folder() or Path(tempfile.gettempdir(), "jaxdist")) / "tokens"


def make_key(*values: Any) -> str:
    """A short hash of values that can be written as JSON."""
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:16]


def dtype_of(tokenizer: Any) -> Any:
    """The smaller of two dtypes that holds every token."""
    # A vocabulary may have gaps, and then fewer tokens than its largest number.
    return np.uint16 if max(tokenizer.get_vocab().values(), default=0) < 1 << 16 else np.uint32


def as_array(value: Any) -> np.ndarray:
    """A value as the bytes of its JSON text, which `json.loads(array.tobytes())` reads back."""
    return np.frombuffer(json.dumps(value).encode(), np.uint8)
