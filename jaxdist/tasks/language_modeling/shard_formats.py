"""Recognizes files of tokens as nanoGPT, llm.c and NumPy write them, by their first bytes."""

import codecs
import io
import re
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np

from jaxdist.data.readers.byte_streams import format_of
from jaxdist.errors import Refused
from jaxdist.storage.text_files import MARKS

# llm.c writes 256 int32 first: a magic number, a version and the number of tokens.
LLMC_BYTES, LLMC = 1024, {20240520: (1, "<u2"), 20240801: (7, "<u4")}
NPY = np.lib.format.MAGIC_PREFIX
SAMPLE_BYTES = 1 << 15


class Layout(NamedTuple):
    """How a file holds its tokens.

    Attributes:
      kind: the width of the tokens and the name of the format, for the log.
      dtype: that of the tokens.
      offset: the bytes before the tokens.
    """

    kind: str
    dtype: np.dtype
    offset: int

    def count_tokens(self, size_bytes: int) -> int:
        """The whole tokens in a file of this size."""
        return (size_bytes - self.offset) // self.dtype.itemsize


def starts_like_tokens(file: Path, start: bytes) -> bool:
    """Whether a file has the header of a shard, or is named like a shard and is not text."""
    has_header = start.startswith(NPY) or int.from_bytes(start[:4], "little") in LLMC
    return has_header or (file.suffix == ".bin" and not _is_text(start) and not format_of(start))


def read_layout(file: Path, start: bytes, length: int, vocabulary: int) -> Layout:
    """The layout of a file of `length` bytes, given its first `SAMPLE_BYTES`.

    Raises:
      Refused: the file is truncated, or holds no tokens.
    """
    if what := format_of(start):
        raise Refused(
            f"{file} is {what}: expected tokens as nanoGPT, llm.c or numpy.save write them; convert it, or "
            "leave it out of the pattern"
        )
    if start.startswith(NPY):
        handle = io.BytesIO(start)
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
    return Layout(f"{8 * dtype.itemsize}-bit, {kind}", dtype, offset)


def _npy_header(file: Path, handle: BinaryIO) -> tuple[np.dtype, int]:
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
