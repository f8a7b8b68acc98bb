"""Files of tokens as nanoGPT, llm.c and NumPy write them, and the windows in them."""

import codecs
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.fields.text.documents import find
from jaxdist.fields.text.row_stream import Arrays, Rows
from jaxdist.type_aliases import StrPath

# llm.c writes 256 int32 first: a magic number, a version and the number of tokens.
LLMC_BYTES, LLMC = 1024, {20240520: (1, "<u2"), 20240801: (7, "<u4")}
NPY = np.lib.format.MAGIC_PREFIX
# The magic bytes of file formats that cannot be memory-mapped as tokens.
OTHERS = {
    b"\x1f\x8b\x08": "compressed with gzip",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
    b"PK\x03\x04": "an archive, such as .npz or .pt",
    b"PAR1": "a Parquet file",
    b"MMIDIDX": "an index of Megatron-LM",
    (20240522).to_bytes(4, "little"): "an evaluation file of llm.c",
}
SAMPLE_BYTES = 1 << 15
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
    for file in find(files, option="tokens"):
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


def windows(shards: Sequence[Shard], *, context: int, vocabulary: int) -> Rows:
    """The windows of `context + 1` tokens; each begins with the last token of the one before.

    What is left over at the end of a shard is dropped. Tokens are checked when their window is read.

    Example:
      >>> rows = windows([Shard("a", 8, lambda: np.arange(8))], context=3, vocabulary=8)
      >>> rows.size, rows.read(np.array([1]))["tokens"].tolist()
      (2, [[3, 4, 5, 6]])
    """
    starts = np.cumsum([0, *(max(0, shard.size - 1) // context for shard in shards)])

    def read(indices: np.ndarray) -> Arrays:
        tokens = np.empty((len(indices), context + 1), np.int32)
        numbers = np.searchsorted(starts, indices, side="right") - 1
        for row, number, index in zip(tokens, numbers, indices, strict=True):
            first = int(index - starts[number]) * context
            window = shards[number].tokens()[first : first + context + 1]
            _check_vocabulary(shards[number], window, first=first, vocabulary=vocabulary)
            row[:] = window
        return {"tokens": tokens}

    return Rows(int(starts[-1]), read)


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
    return has_header or (file.suffix == ".bin" and not _is_text(start))


def _layout(file: Path, handle: BinaryIO, vocabulary: int) -> tuple[str, np.dtype, int, int]:
    """The format of a shard, its dtype, the bytes before the tokens, and the number of tokens."""
    start, length = handle.read(SAMPLE_BYTES), file.stat().st_size
    if what := next((what for magic, what in OTHERS.items() if start.startswith(magic)), None):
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


def _is_text(start: bytes) -> bool:
    """Whether bytes are UTF-8 without control characters, which is unlikely for many tokens in a row."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return False
    return not any(letter < "\t" for letter in text)


def _check_vocabulary(shard: Shard, tokens: np.ndarray, *, first: int, vocabulary: int) -> None:
    if tokens.size and (int(tokens.max()) >= vocabulary or int(tokens.min()) < 0):
        place = next(i for i, token in enumerate(tokens.tolist()) if not 0 <= token < vocabulary)
        raise Refused(
            f"{shard.name} ({shard.kind}) has the token {tokens[place]} at position {first + place:,}: "
            f"expected 0 to {vocabulary - 1}, the vocabulary of the model; make the file with the model's "
            "tokenizer"
        )
