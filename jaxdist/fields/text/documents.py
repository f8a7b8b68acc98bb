"""Documents in text files, read in pieces, so that a file may be larger than memory."""

import glob
import gzip
import io
import os
import re
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.readers.encodings import readings
from jaxdist.readers.text_files import marked_encoding
from jaxdist.storage import home
from jaxdist.type_aliases import StrPath

CHARACTERS = 1 << 16
MARK = "\ufeff"  # the byte-order mark; it also occurs where files were concatenated
# Matches a piece up to the end of its last complete word, where a tokenizer splits too.
UP_TO_A_SPACE = re.compile(r"(?s).*\S(?=\s)")


class Piece(NamedTuple):
    """A part of a document."""

    text: str
    ends: bool
    """Whether the document ends with it."""


def find(file: StrPath | Sequence[StrPath], *, option: str = "file") -> list[Path]:
    """The files that a path, a pattern such as `novels/*.txt`, or several of these name.

    `option` is the name of the argument, for messages.

    Raises:
      Refused: a pattern matches no file.
    """
    named = [file] if isinstance(file, str | os.PathLike) else [*file]
    kind, pattern = ("token", "*.bin") if option == "tokens" else ("text", "*.txt")
    files = []
    for path in (str(home.expanded(str(each))) for each in named):
        if os.path.isdir(path):
            raise Refused(f"{option}={path!r} is a folder: write {os.path.join(path, pattern)!r}")
        if os.path.exists(path) or not glob.has_magic(path):
            files.append(Path(path))
            continue
        matches = sorted(glob.glob(path, recursive=True))
        if not matches:
            raise Refused(f"{option}={path!r} matches nothing: write the path of a {kind} file")
        files += map(Path, matches)
    if not files:
        raise Refused(f"{option}={file!r}: expected one or more {kind} files")
    return files


def pieces(
    file: Path, *, encoding: str | None = None, as_lines: bool = True
) -> Generator[Piece, None, None]:
    """The documents in a file: the whole text, or of a `.jsonl` file the "text" of each line.

    Line endings become those of Unix, and gzip files are decompressed.

    Args:
      file: its path.
      encoding: the text encoding; invalid bytes then become the replacement character. None means that of the
        file's byte-order mark, or UTF-8.
      as_lines: if false, a `.jsonl` file is a text like any other.

    Raises:
      Refused: the file cannot be read, is in another encoding, or is not text.
    """
    lines = as_lines and ".jsonl" in file.suffixes
    return _read(file, encoding, partial(_of_lines, file) if lines else _of_text)


def json_lines(
    file: Path, *, encoding: str | None = None
) -> Generator[tuple[int, Any], None, None]:
    """The number and the value of each line that is not blank; None if it is not JSON. See `pieces`."""
    return _read(file, encoding, partial(_values, file))


def _read(
    file: Path, encoding: str | None, parse: Callable[[io.TextIOWrapper], Iterator[Any]]
) -> Generator[Any, None, None]:
    try:
        with _opened(file) as handle:
            start = handle.read(1 << 16)
            known = encoding or marked_encoding(start) or "utf-8"
            if not encoding and known == "utf-8" and b"\0" in start:
                raise Refused(
                    f"{file} is not a text file: save it as plain text, in UTF-8, or write tokens= "
                    "if it holds tokens"
                )
            handle.seek(0)
            # `utf-8-sig` strips the byte-order mark; the other codecs handle their own.
            known = "utf-8-sig" if known == "utf-8" else known
            errors = "replace" if encoding else "strict"
            with io.TextIOWrapper(handle, encoding=known, errors=errors) as text:
                for piece in parse(text):
                    if isinstance(handle, gzip.GzipFile) and handle.myfileobj:
                        limits.check_unpacked(
                            file, packed=handle.myfileobj.tell(), unpacked=handle.tell()
                        )
                    yield piece
    except LookupError:
        raise Refused(
            f"encoding={encoding!r} is unknown to Python: write encoding='cp1252', for example"
        ) from None
    except UnicodeDecodeError:
        raise _in_another_encoding(file) from None
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise Refused(
            f"file={str(file)!r} cannot be read ({reason}): write the path of a text file"
        ) from error


def _opened(file: Path) -> io.BufferedReader | gzip.GzipFile:
    with file.open("rb") as handle:
        compressed = handle.read(2) == b"\x1f\x8b"
    return gzip.open(file) if compressed else file.open("rb")


def _of_text(text: io.TextIOWrapper) -> Iterator[Piece]:
    rest = ""
    while more := text.read(CHARACTERS):
        rest += more.replace(MARK, "")
        if cut := UP_TO_A_SPACE.match(rest):
            yield Piece(cut[0], False)
            rest = rest[cut.end() :]
        elif len(rest) > 4 * CHARACTERS:  # no spaces, as in Chinese
            yield Piece(rest, False)
            rest = ""
    yield Piece(rest, True)


def _values(file: Path, text: io.TextIOWrapper) -> Iterator[tuple[int, Any]]:
    most = -1 if limits.are_lifted() else limits.LINE.most + 1
    for number, line in enumerate(iter(lambda: text.readline(most), ""), 1):
        limits.check(limits.LINE, len(line), f"the beginning of line {number} of {file}")
        if not line.strip():
            continue
        try:
            value = limits.parsed_json(line.replace(MARK, ""), f"line {number} of {file}")
        except Refused:
            raise
        except ValueError:
            value = None
        yield number, value


def _of_lines(file: Path, text: io.TextIOWrapper) -> Iterator[Piece]:
    for number, value in _values(file, text):
        document = value.get("text") if isinstance(value, dict) else None
        if not isinstance(document, str):
            raise Refused(
                f'line {number} of {file} has no "text": expected a JSON object a line, such as '
                '{"text": "Once upon a time"}'
            )
        yield Piece(document, True)


def _in_another_encoding(file: Path) -> Refused:
    """Names the first line that is not in UTF-8, and how it reads in the likely code pages."""
    with _opened(file) as handle:
        for number, line in enumerate(handle, 1):
            try:
                line.decode()
            except UnicodeDecodeError:
                near = line + handle.read(1 << 16)
                if _mostly_utf8(near):
                    return Refused(
                        f"{file} has invalid characters, the first one in line {number}: write "
                        "encoding='utf-8' to replace them"
                    )
                return Refused(f"{file}, line {number} is not in UTF-8; write {readings(line)}")
    return Refused(f"{file} is damaged: save it as UTF-8")


def _mostly_utf8(text: bytes) -> bool:
    """Whether most non-ASCII characters are valid UTF-8, which is rare in other encodings."""
    decoded = text.decode("utf-8", "replace")
    broken = decoded.count("\ufffd")
    return sum(not letter.isascii() for letter in decoded) > 2 * broken
