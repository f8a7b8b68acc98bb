"""Files of tokens as nanoGPT, llm.c and NumPy write them, and the windows in them."""

import codecs
import re
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np

from jaxdist.data.readers.byte_streams import format_of
from jaxdist.data.readers.text_files import MARKS
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling.file_split import FileSpans
from jaxdist.tasks.language_modeling.row_stream import Arrays, digest_of
from jaxdist.tasks.language_modeling.sources import find
from jaxdist.type_aliases import StrPath

# llm.c writes 256 int32 first: a magic number, a version and the number of tokens.
LLMC_BYTES, LLMC = 1024, {20240520: (1, "<u2"), 20240801: (7, "<u4")}
NPY = np.lib.format.MAGIC_PREFIX
SAMPLE_BYTES = 1 << 15
# A resumed run compares up to this many tokens of a source, and beyond that some blocks of each shard.
COMPARED_TOKENS, BLOCKS, BLOCK_TOKENS = 1 << 28, 16, 2048
OPEN_FILES = 128  # every memory map keeps its file open


class Shard(NamedTuple):
    """Tokens in a file.

    Attributes:
      name: for messages.
      size: the number of tokens.
      tokens: `tokens()` -> all of them, mapped into memory.
      kind: the name of the format, for the log.
    """

    name: str
    size: int
    tokens: Callable[[], np.ndarray]
    kind: str = ""


def opened(files: StrPath | Sequence[StrPath], *, vocabulary: int) -> list[Shard]:
    """The shards that a path, a pattern or several of these name; reads only the beginning of each.

    Raises:
      Refused: a file is missing, truncated, or holds no tokens of this vocabulary.
    """

    @lru_cache(OPEN_FILES)
    def mapped(file: Path, dtype: np.dtype, offset: int, size: int) -> np.ndarray:
        try:
            return np.memmap(file, dtype, "r", offset, size) if size else np.empty(0, dtype)
        except (OSError, ValueError) as error:
            raise Refused(f"{file} has changed since the run began ({error}): restore it") from None

    shards = []
    for file in find(files, option="tokens").files:
        try:
            with file.open("rb") as handle:
                kind, dtype, offset, size = _layout(file, handle, vocabulary)
                handle.seek(offset)
                start = np.frombuffer(handle.read(min(SAMPLE_BYTES, size * dtype.itemsize)), dtype)
        except OSError as error:
            raise Refused(
                f"tokens={str(file)!r} cannot be read ({error.strerror}): write the path of a token file"
            ) from error
        kind = f"{8 * dtype.itemsize}-bit, {kind}"
        shards.append(Shard(str(file), size, partial(mapped, file, dtype, offset, size), kind))
        _check_vocabulary(shards[-1], start, first=0, vocabulary=vocabulary)
    return shards


class Windows:
    """The windows of `context + 1` tokens in some shards; each begins with the last token of the one before.

    A window lies in one shard, unless that would lose a whole shard or a tenth of the tokens. Then the
    windows run through all shards. Tokens are checked when their window is read.

    Attributes:
      size: the number of windows.
      unused: the number of tokens that are in no window.

    Example:
      >>> shards = [Shard("a", 5, lambda: np.arange(5)), Shard("b", 3, lambda: np.arange(3))]
      >>> windows = Windows(shards, context=3, vocabulary=8)
      >>> windows.read(np.arange(windows.size))["tokens"].tolist(), windows.unused
      ([[0, 1, 2, 3], [3, 4, 0, 1]], 1)
    """

    def __init__(self, shards: Sequence[Shard], *, context: int, vocabulary: int) -> None:
        self.shards, self.context, self.vocabulary = shards, context, vocabulary
        sizes = np.array([shard.size for shard in shards], np.int64)
        self.offsets = np.concatenate([[0], np.cumsum(sizes)])
        counts, rests = np.divmod(np.maximum(sizes - 1, 0), context)
        if sizes[counts == 0].any() or 10 * rests.sum() > sizes.sum():
            counts, rests = np.divmod([sizes.sum() - 1], context)
        self.starts = np.concatenate([[0], np.cumsum(counts)])
        self.size, self.unused = int(counts.sum()), int(rests.sum())

    def locate_files(self) -> FileSpans:
        """Where the shards lie if each window follows the one before without a gap."""
        names = [shard.name for shard in self.shards]
        if len(self.starts) != len(self.offsets):
            return FileSpans(names, self.offsets)
        bounds = self.starts * self.context
        return FileSpans(names, bounds + (bounds == bounds[-1]))

    def parts(self, index: int) -> Iterator[tuple[int, slice]]:
        """The numbers of the shards that a window lies in, and its place in each."""
        group = self.starts.searchsorted(index, side="right") - 1
        begin = int(self.offsets[group] + (index - self.starts[group]) * self.context)
        end = begin + self.context + 1
        first, last = self.offsets.searchsorted([begin, end - 1], side="right") - 1
        for number in range(first, last + 1):
            offset = int(self.offsets[number])
            yield number, slice(max(0, begin - offset), end - offset)

    def read(self, indices: np.ndarray) -> Arrays:
        """See `Rows.read`."""
        tokens = np.empty((len(indices), self.context + 1), np.int32)
        for row, index in zip(tokens, indices, strict=True):
            for number, place in self.parts(index):
                shard = self.shards[number]
                part = shard.tokens()[place]
                _check_vocabulary(shard, part, first=place.start, vocabulary=self.vocabulary)
                row[: len(part)], row = part, row[len(part) :]
        return {"tokens": tokens}

    def digest(self) -> str:
        """See `Rows.digest`."""
        is_small = self.offsets[-1] <= COMPARED_TOKENS
        return digest_of(x.tokens() if is_small else _sample(x) for x in self.shards)


def copies(shards: Sequence[Shard], others: Sequence[Shard]) -> dict[Shard, Shard]:
    """Maps each of the shards that has the same tokens as another one among `others` to that one."""

    def key(shard: Shard) -> tuple[int, str]:
        return shard.size, digest_of([shard.tokens()[:BLOCK_TOKENS]])

    sizes, similar = {shard.size for shard in shards} - {0}, {}
    for other in others:
        if other.size in sizes:
            similar.setdefault(key(other), []).append(other)
    originals = {}
    for shard in shards:
        for other in similar.get(key(shard), ()):
            if other is not shard and np.array_equal(_sample(shard), _sample(other)):
                originals[shard] = other
                break
    return originals


def _sample(shard: Shard) -> np.ndarray:
    if shard.size <= BLOCKS * BLOCK_TOKENS:
        return shard.tokens()
    starts = np.linspace(0, shard.size - BLOCK_TOKENS, BLOCKS).astype(np.int64)
    return np.concatenate([shard.tokens()[x : x + BLOCK_TOKENS] for x in starts])


def has_unfilled_block(shard: Shard) -> bool:
    """Whether one of some blocks, which include the last, has only zeros."""
    sample = _sample(shard)
    blocks = sample[len(sample) % BLOCK_TOKENS :].reshape(-1, BLOCK_TOKENS)
    return not blocks.any(axis=1).all()


def holds_tokens(file: Path) -> bool:
    """Whether a file has the header of a shard, or is named like a shard and is not text."""
    try:
        if not file.is_file():  # what is read from a pipe would be missing later
            return False
        with file.open("rb") as handle:
            start = handle.read(SAMPLE_BYTES)
    except OSError:
        return False
    has_header = start.startswith(NPY) or int.from_bytes(start[:4], "little") in LLMC
    return has_header or (file.suffix == ".bin" and not _is_text(start) and not format_of(start))


def _layout(file: Path, handle: BinaryIO, vocabulary: int) -> tuple[str, np.dtype, int, int]:
    """The format of a shard, its dtype, the bytes before the tokens, and the number of tokens."""
    start, length = handle.read(SAMPLE_BYTES), file.stat().st_size
    if what := format_of(start):
        raise Refused(
            f"{file} is {what}: expected tokens as nanoGPT, llm.c or numpy.save write them; convert it, or "
            "leave it out of the pattern"
        )
    if start.startswith(NPY):
        kind, (dtype, size), offset = "NumPy", _npy_header(file, handle), handle.tell()
    elif (magic := int.from_bytes(start[:4], "little")) in LLMC:
        version, size = np.frombuffer(start[:12].ljust(12, b"\0"), "<u4")[1:].tolist()
        kind, dtype, offset = "llm.c", np.dtype(LLMC[magic][1]), LLMC_BYTES
        if version != LLMC[magic][0] and length >= LLMC_BYTES:
            raise Refused(
                f"{file} has version {version} of llm.c's header: expected {LLMC[magic][0]}"
            )
    elif not start:
        raise Refused(f"{file} is empty: expected tokens; write it again, or leave it out")
    elif _is_text(start):
        raise Refused(
            f"{file} is a text: expected tokens; write file={str(file)!r} instead of tokens="
        )
    elif what := _other_numbers(start):
        raise Refused(
            f"{file} has {what} in its first {len(start):,} bytes: expected tokens; write it again with "
            "tokens.astype(np.uint32).tofile(file)"
        )
    else:
        kind, dtype, offset = "no header", _dtype_of(start, vocabulary), 0
        size = -(-length // dtype.itemsize)
    if length != (expected := offset + size * dtype.itemsize):
        what = "is truncated" if length < expected else "is longer than its header says"
        raise Refused(
            f"{file} {what}: it ends at byte {length:,}, and {size:,} tokens of {8 * dtype.itemsize} bits "
            f"end at byte {expected:,}; copy or write it again"
        )
    return kind, dtype, offset, size


def _npy_header(file: Path, handle: BinaryIO) -> tuple[np.dtype, int]:
    handle.seek(0)
    try:
        is_first = np.lib.format.read_magic(handle) == (1, 0)
        read = (
            np.lib.format.read_array_header_1_0 if is_first else np.lib.format.read_array_header_2_0
        )
        shape, _, dtype = read(handle)
    except Exception:  # the header is Python's syntax, and its parser has many errors
        raise Refused(
            f"{file} is truncated or damaged in its header: copy or write it again"
        ) from None
    if dtype.kind not in "iu" or len(shape) != 1:
        raise Refused(
            f"{file} holds {dtype}{[*shape]}: expected integers [tokens]; write "
            "np.save(file, tokens.ravel().astype(np.uint32))"
        )
    return dtype, shape[0]


def _dtype_of(start: bytes, vocabulary: int) -> np.dtype:
    """The dtype of a file without a header: the upper halves of wide tokens are almost empty."""
    halves = np.frombuffer(start[: len(start) // 8 * 8], "<u2").reshape(-1, 4)
    if halves.any() and not halves[:, 2:].any():
        return np.dtype("<i8")
    low, high = halves[:, ::2], halves[:, 1::2]
    # The second condition holds for wide tokens of a larger vocabulary, which must be reported as such.
    fits = halves.any() and (high <= (vocabulary - 1) >> 16).all()
    is_wide = fits or ((high < 16).sum() > 0.99 * high.size and (low < 16).sum() < 0.5 * low.size)
    return np.dtype("<u4" if is_wide else "<u2")


def _other_numbers(start: bytes) -> str:
    """What a file without a header has if that cannot be tokens; otherwise empty."""
    if len(start) < 256:
        return ""
    if not any(start):
        return "only zeros"
    for dtype in ("<f8", "<f4"):
        values = np.frombuffer(start[: len(start) // 8 * 8], dtype)
        if not np.isfinite(values).all():
            continue
        sizes = np.abs(values[values != 0])
        is_whole = (sizes % 1 == 0).all() and (sizes < 1 << 20).all()
        is_centered = 0.3 < (values < 0).mean() < 0.7 and ((sizes > 1e-12) & (sizes < 1e4)).all()
        if is_whole or is_centered:
            return f"numbers of the dtype {values.dtype}"
    return ""


def _is_text(start: bytes) -> bool:
    """Whether bytes are a text without control characters, which is unlikely for many tokens in a row."""
    marked = next((name for mark, name in MARKS.items() if start.startswith(mark)), "utf-8")
    try:
        text = codecs.getincrementaldecoder(marked)().decode(start)
    except UnicodeDecodeError:  # in a Western code page, most bytes are still those of ASCII
        text = start.decode("ascii", "ignore")
        if len(text) < max(256, 0.8 * len(start)):
            return False
    return not re.search(r"[\x00-\x08]", text)


def _check_vocabulary(shard: Shard, tokens: np.ndarray, *, first: int, vocabulary: int) -> None:
    if tokens.size and (int(tokens.max()) >= vocabulary or int(tokens.min()) < 0):
        place = next(i for i, token in enumerate(tokens.tolist()) if not 0 <= token < vocabulary)
        raise Refused(
            f"{shard.name} ({shard.kind}) has the token {tokens[place]} at position {first + place:,}: "
            f"expected 0 to {vocabulary - 1}, the vocabulary of the model; make the file with the model's "
            "tokenizer"
        )
