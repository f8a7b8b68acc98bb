"""The bytes and the text of a file in chunks; its content tells the compression and the encoding."""

import codecs
import gzip
import io
import itertools
import lzma
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxdist import limits
from jaxdist.data.readers.encodings import make_refusal
from jaxdist.errors import Refused
from jaxdist.storage.text_files import marked_encoding

CHUNK_BYTES = 1 << 16
MARK = "\ufeff"  # the byte-order mark; it also occurs where files were concatenated
GZIP, ZSTD, BZIP2, XZ = (f"compressed with {name}" for name in ("gzip", "zstd", "bzip2", "xz"))
PARQUET, ARROW = "a Parquet file", "an Arrow file"
# How the files of each format begin. No text and no sequence of tokens is likely to begin so.
FORMATS = {
    GZIP: rb"\x1f\x8b\x08",
    ZSTD: rb"\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18",
    BZIP2: rb"BZh[1-9](1AY&SY|\x17rE8P)",
    XZ: rb"\xfd7zXZ\x00",
    PARQUET: rb"PAR1[\x00-\x08\x15]",
    ARROW: rb"ARROW1\x00|\xff{4}...\x00\x10\x00{3}",
    "a Feather file of version 1": rb"FEA1\x00{4}",
    "compressed with LZ4": rb"\x04\x22\x4d\x18",
    "a zip archive, such as .docx, .npz or .pt": rb"PK\x03\x04",
    "a 7z archive": rb"7z\xbc\xaf",
    "a tar archive": rb".{257}ustar(\x00|  \x00)",
    "a PDF file": rb"%PDF-\d",
    "an RTF file": rb"\{\\rtf1",
    "an image": rb"\x89PNG|\xff\xd8\xff[\xdb\xe0\xe1]",
    "an HDF5 file": rb"\x89HDF",
    "an SQLite database": rb"SQLite format 3\x00",
    "a safetensors file": rb'.{4}\x00{4}\{"[\w.]{2}',
    "a pickled object": rb"\x80[\x04\x05]\x95.{4}\x00{4}",
    "an index of Megatron-LM": rb"MMIDIDX",
    "an evaluation file of llm.c": re.escape((20240522).to_bytes(4, "little")),
    "a pointer to a file that `git lfs pull` downloads": rb"version https://git-lfs",
}


def format_of(start: bytes) -> str:
    """The key in `FORMATS` of a file that begins with these bytes; empty if there is none.

    >>> format_of(gzip.compress(b"Once")), format_of(b"Once")
    ('compressed with gzip', '')
    """
    return next((name for name, magic in FORMATS.items() if re.match(magic, start, re.DOTALL)), "")


def open_file(file: Path) -> io.BufferedReader:
    """Opens a file for `unpacked`."""
    try:
        return file.open("rb")
    except OSError as error:
        raise Refused(f"{file} cannot be read: {error.strerror}") from None


def read_content(file: Path, limit: limits.Limit = limits.FILE_BYTES) -> bytes:
    """The whole decompressed content of a file, whose size is checked while it is read."""
    content = io.BytesIO()
    with open_file(file) as handle:
        check_filled(handle.peek(), file)
        limits.check(limit, file.stat().st_size, file)
        for chunk in unpacked(file, handle):
            if not content.tell():
                check_filled(chunk, file)
            content.write(chunk)
            limits.check(limit, content.tell(), f"{file}, when unpacked,")
    return content.getvalue()


def check_filled(start: bytes, file: Path) -> None:
    """Rejects a file that was allocated and never written."""
    if start and not start.strip(b"\0"):
        raise Refused(f"{file} begins with {len(start):,} zero bytes; copy or export it again")


def strip_compression(path: str) -> Path:
    """A path without the suffix of its compression.

    >>> strip_compression("news.de.gz").suffix
    '.de'
    """
    return Path(re.sub(r"(?i)\.(gz|zstd?|bz2|xz)$", "", path))


def unpacked(file: Path, handle: io.BufferedReader) -> Iterator[bytes]:
    """The decompressed content of an open file.

    Raises:
      Refused: the compressed data are damaged, or exceed the limit on their size.
    """
    kind, size = format_of(handle.peek()), 0
    if kind not in (GZIP, ZSTD, BZIP2, XZ):
        yield from iter(lambda: handle.read(CHUNK_BYTES), b"")
        return
    try:
        for chunk in _xz_chunks(handle) if kind == XZ else _chunks(kind, handle):
            size += len(chunk)
            limits.check_unpacked(file, packed=handle.tell(), unpacked=size)
            yield chunk
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise Refused(
            f"{file} is {kind}, and is damaged after {size:,} unpacked bytes ({error}): copy or download "
            "it again"
        ) from None


def _chunks(kind: str, handle: io.BufferedReader) -> Iterator[bytes]:
    with _decompressor(kind, handle) as stream:
        yield from iter(lambda: stream.read(CHUNK_BYTES), b"")


def _decompressor(kind: str, handle: io.BufferedReader) -> Any:
    if kind == GZIP:
        return gzip.open(handle)
    import pyarrow as pa

    return pa.CompressedInputStream(handle, "zstd" if kind == ZSTD else "bz2")


def _xz_chunks(handle: io.BufferedReader) -> Iterator[bytes]:
    """`lzma.open` would stop without a word at padding, or at a later stream that is damaged."""
    data = chunk = b""
    while data := data or handle.read(CHUNK_BYTES):
        if data := data.lstrip(b"\0"):
            stream = lzma.LZMADecompressor(lzma.FORMAT_XZ)
            while not stream.eof:
                if stream.needs_input and not (data := data or handle.read(CHUNK_BYTES)):
                    raise EOFError("it ends too early")
                chunk, data = chunk + stream.decompress(data, CHUNK_BYTES - len(chunk)), b""
                if len(chunk) == CHUNK_BYTES:  # The first chunk has to show the format.
                    yield chunk
                    chunk = b""
            data = stream.unused_data
    if chunk:
        yield chunk


def decoded(
    file: Path, chunks: Iterator[bytes], *, encoding: str | None, keeps_bytes: bool
) -> Iterator[str]:
    """The text of a file, with the line ends of Unix and without byte-order marks.

    Args:
      file: its path, for messages.
      chunks: its content.
      encoding: the text encoding; invalid bytes then become the replacement character. None means that of the
        byte-order mark, or UTF-8.
      keeps_bytes: whether a model reads the bytes, which may then be of any code page. Those that are not
        UTF-8 are decoded with "surrogateescape".

    Raises:
      Refused: the file is not a text, or is in another encoding.
    """
    start, line = next(chunks, b""), 1
    known = encoding or marked_encoding(start) or "utf-8"
    if not encoding and b"\0" in start and (known == "utf-8" or not any(start)):
        raise Refused(
            f"{file} is not a text file, because byte {start.index(0):,} is zero: save it as plain text in "
            "UTF-8, or write tokens= if it holds tokens"
        )
    lenient = "surrogateescape" if known == "utf-8" else "replace"
    errors = "replace" if encoding else lenient if keeps_bytes else "strict"
    try:
        "a".encode(known)  # rejects codecs that are not for text, such as base64
    except LookupError:
        raise Refused(
            f"encoding={encoding!r} is unknown to Python: write encoding='cp1252', for example"
        ) from None
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(known)(errors), True)
    for number, chunk in enumerate(itertools.chain([start], chunks, [b""])):
        try:
            text = decoder.decode(chunk, final=not chunk)
        except UnicodeError as error:
            raise _in_another_encoding(file, error, known, line) from None
        line += text.count("\n")
        text = text if number else text.removeprefix(MARK)
        yield text if keeps_bytes else text.replace(MARK, "")


def _in_another_encoding(file: Path, error: UnicodeError, encoding: str, line: int) -> Refused:
    """Names the first line that is not in UTF-8."""
    if encoding != "utf-8" or not isinstance(error, UnicodeDecodeError):
        return Refused(f"{file} is not valid {encoding} in or after line {line}: save it as UTF-8")
    line += error.object.count(b"\n", 0, error.start)
    near = error.object[error.object.rfind(b"\n", 0, error.start) + 1 :]
    text = near.decode("utf-8", "replace")
    # In other encodings, few of the characters outside of ASCII are valid UTF-8.
    if sum(not letter.isascii() for letter in text) > 2 * text.count("\ufffd"):
        return Refused(
            f"{file} has invalid characters, the first one in line {line}: write encoding='utf-8' to "
            "replace them"
        )
    return make_refusal(str(file), line)
