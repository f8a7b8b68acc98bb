"""Cuts a source into blocks, and tokenizes them in a pool of processes if there are many."""

import collections
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import BrokenExecutor
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers import records
from jaxdist.data.readers.byte_streams import open_file
from jaxdist.data.readers.records import PLAIN, Part, Record
from jaxdist.errors import NoMemory
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling.examples import Options, Reader
from jaxdist.utils import host_cores, process_pool

BLOCK_SIZE = 1 << 19  # in characters, which take a core about half a second
BLOCKS_PER_PROCESS = 4  # With fewer, a process would spend most of its time on starting.

# Where the reading of a file continues; the first number is that of its parts so far, or of its characters.
Position = Sequence[int]
Encoder = Callable[[Reader, Iterator[Record]], Iterator[Arrays]]
TextCutter = Callable[[Iterator[str], Position | None], Iterator[tuple[Any, Position]]]


class Encoding(NamedTuple):
    """How records become arrays.

    Attributes:
      name: what the records are, for the name of the cache.
      about: all that the arrays depend on, apart from the source and the options of its reader, as JSON.
      dtypes: the dtype of each array.
      make_encoder: returns a function that yields the arrays of some records in pieces. It is sent to other
        processes, so it should need no JAX.
      cut_text: cuts a plain text from a position on. It yields values for records, which have a `text`, each
        with the position after it. None if plain text is an error.
    """

    name: str
    about: Sequence[Any]
    dtypes: dict[str, Any]
    make_encoder: Callable[[], Encoder]
    cut_text: TextCutter | None = None


class Segment(NamedTuple):
    """Consecutive parts of one file, and the position after them, which is None at the end of the file."""

    parts: Sequence[Part]
    position: Position | None


class Encoded(NamedTuple):
    """The arrays of a segment, the summary of its reader, and the position after it."""

    arrays: Arrays
    summary: dict[str, Any]
    position: Position | None


Block = list[Segment]
Parts = Iterator[tuple[Part, Position]]


def split_file(
    file: Path,
    start: Position | None,
    *,
    size: int,
    options: Options,
    cut_text: TextCutter | None,
    report: Callable[[Iterator[Any], Any], Iterator[Any]],
) -> Parts:
    """The parts of a file of `size` bytes from a position on. A small file is one part, and is not opened.

    `report(items, handle)` passes on what is read from the open file, and shows the progress.
    """
    if size < BLOCK_SIZE and start is None:
        yield Part(partial(_read_file, str(file), options.encoding), size + records.LEAST_SIZE), [1]
        return

    with open_file(file) as handle:
        parts = records.split(file, handle, encoding=options.encoding, keeps_bytes=False)
        first = next(parts, None)
        if first is None:
            return
        record = next(first.read())
        if record.format != PLAIN:
            yield from _number_parts(report(itertools.chain([first], parts), handle), start)
        elif cut_text is None or options.columns:
            yield records.make_part([record._replace(value="")], 0), [1]  # The reader rejects it.
        else:
            for piece, position in cut_text(report(record.value, handle), start):
                yield records.make_part([record._replace(value=piece)], len(piece.text)), position


def _read_file(path: str, encoding: str | None) -> Iterator[Record]:
    file = Path(path)
    with open_file(file) as handle:
        yield from records.read(file, handle, encoding=encoding, keeps_bytes=False)


def split_rows(reader: Reader, sizes: Iterable[tuple[int, int]], start: Position | None) -> Parts:
    """The parts of records in Python, from a position on; `sizes` has the rows and characters of each."""
    rows = reader.read_records()
    parts = (records.make_part(list(itertools.islice(rows, count)), size) for count, size in sizes)
    return _number_parts(parts, start)


def _number_parts(parts: Iterator[Part], start: Position | None) -> Parts:
    for count, part in itertools.islice(enumerate(parts, 1), start[0] if start else 0, None):
        yield part, [count]


def make_blocks(files: Iterable[Parts]) -> Iterator[Block]:
    """Groups the parts of files into blocks of about the same size."""
    block: Block = []
    size = 0
    for file in files:
        segment = Segment([], None)
        for part, position in file:
            if size >= BLOCK_SIZE:
                yield [*block, segment] if segment.parts else block
                block = []
                size = 0
                segment = Segment([], None)
            segment = Segment([*segment.parts, part], position)
            size += part.size
        block.append(segment._replace(position=None))
    if block:
        yield block


def encode_blocks(
    blocks: Iterator[Block], reader: Reader, encoding: Encoding, *, may_send: bool
) -> Generator[list[Encoded]]:
    """The results of blocks in their order. Without `may_send` they cannot go to other processes."""
    errors: list[Exception] = []

    def read_until_error() -> Iterator[Block]:
        try:
            yield from blocks
        except Exception as error:  # The blocks before it are still worth keeping.
            errors.append(error)

    worker = _Worker(reader.make_part_reader(), encoding.dtypes, encoding.make_encoder)
    cores = host_cores.count_cores() if may_send else 1
    cores = min(cores, host_cores.count_fitting_processes())
    processes, readable = _count_processes(read_until_error(), cores)
    if processes < 2:
        yield from map(worker.encode, readable)
    else:
        yield from _encode_in_pool(worker, readable, processes)
    if errors:
        raise errors[0]


def _count_processes(blocks: Iterator[Block], cores: int) -> tuple[int, Iterator[Block]]:
    """Reads ahead until it is known how many processes have enough work. Also returns the same blocks."""
    ahead: collections.deque[Block] = collections.deque()
    size = 0
    processes = 0
    while processes < cores and (block := next(blocks, None)):
        ahead.append(block)
        size += sum(part.size for segment in block for part in segment.parts)
        processes = min(cores, len(ahead), size // (BLOCKS_PER_PROCESS * BLOCK_SIZE))
    return processes, itertools.chain((ahead.popleft() for _ in range(len(ahead))), blocks)


class _Worker:
    """Tokenizes blocks. It loads its tokenizer with the first one, in the process that gets it."""

    def __init__(
        self, reader: Reader, dtypes: dict[str, Any], make_encoder: Callable[[], Encoder]
    ) -> None:
        self._reader = reader
        self._dtypes = dtypes
        self._make_encoder = make_encoder

    @cached_property
    def _encoder(self) -> Encoder:
        return self._make_encoder()

    def encode(self, block: Block) -> list[Encoded]:
        return [self._encode_segment(segment) for segment in block]

    def _encode_segment(self, segment: Segment) -> Encoded:
        reader = self._reader.make_part_reader()
        parsed = (record for part in segment.parts for record in part.read())
        buffers = {name: bytearray() for name in self._dtypes}
        for piece in self._encoder(reader, parsed):
            for name in piece.keys() & buffers.keys():
                buffers[name] += np.asarray(piece[name], self._dtypes[name]).tobytes()
        arrays = {name: np.frombuffer(x, self._dtypes[name]) for name, x in buffers.items()}
        return Encoded(arrays, reader.summarize(), segment.position)


def _encode_in_pool(
    worker: _Worker, blocks: Iterator[Block], processes: int
) -> Iterator[list[Encoded]]:
    calls: collections.deque[process_pool.Call] = collections.deque()
    try:
        with process_pool.ProcessPool(worker.encode, processes=processes) as pool:
            for block in blocks:
                calls.append(pool.submit(block))
                if len(calls) > 2 * processes:
                    yield calls.popleft().result()
            while calls:
                yield calls.popleft().result()
    except BrokenExecutor as error:
        raise NoMemory(
            f"one of the {processes} processes that tokenize has ended, perhaps for lack of memory; run "
            f"the same command again to continue, with {host_cores.DATA_PROCESSES}={processes // 2}"
        ) from error
