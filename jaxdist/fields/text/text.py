"""Windows of bytes or tokens of a text: the Python language reference, or your own files."""

import os
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.arguments import is_count
from jaxdist.errors import Refused
from jaxdist.fields.text import shards, tokens
from jaxdist.fields.text.documents import find
from jaxdist.readers.text_files import as_utf8
from jaxdist.type_aliases import StrPath


class Text(NamedTuple):
    """Windows of a text, split into training and test set; the arrays are read-only."""

    train: np.ndarray
    """uint8 [windows, context + 1], from the first nine tenths of the text; tokens are uint16 or uint32."""
    test: np.ndarray
    """The same from the last tenth."""


def load(
    file: StrPath | Sequence[StrPath] | None = None,
    *,
    context: int,
    paragraphs: bool = False,
    tokenizer: Any = None,
    encoding: str | None = None,
    cache: StrPath | None = None,
) -> Text:
    """Cuts a text into windows of `context + 1` bytes or tokens, for the prediction of the next one.

    A window begins with the last byte of the one before, so that each byte is predicted once. What is left
    over at the end is dropped. The last tenth of the text is the test set. The windows are views of the text,
    which is in memory once.

    With a tokenizer the files may be larger than memory. They are tokenized once, into `cache`, and a process
    reads only the windows that it uses. Each document is followed by the token that ends a text, and windows
    run through all documents: none is padded.

    The default text is the Python language reference, which `help("for")` shows: the module
    `pydoc_data.topics` of CPython, in the order of its topics. Nothing is downloaded. Some topics contain
    others, so a paragraph that has come before is left out. Another version of Python has another text:
    results are comparable only between equal versions. Size: 373 kB in Python 3.11.7. License: that of Python
    (PSF-2.0).

    Args:
      file: the path of a text in any encoding, or several, which are joined. None means the default text.
        With a tokenizer also patterns (`"novels/*.txt"`), gzip files, and `.jsonl` files with one document
        `{"text": ...}` per line.
      context: the number of bytes or tokens that are predicted in each window.
      paragraphs: cut at blank lines too. A paragraph then begins after a line break and ends with one, and
        its last window is filled up with zeros, which `jd.data.mask_weights(windows[:, 1:] != 0)` leaves out.
        Not with a tokenizer.
      tokenizer: a `tokenizers.Tokenizer`, such as that of `jd.models.load_pretrained`. None means bytes.
      encoding: the encoding of the files that are tokenized, for example `"cp1252"`. None means the one of
        their byte-order mark, or UTF-8; a file in another encoding raises an error that lists the likely
        ones.
      cache: the folder for the tokens, two or four bytes each. None means `~/.cache/jaxdist/tokens`.

    Returns:
      A `Text`.

    Raises:
      Refused: a file cannot be read, or the text is too short for a window in each set.

    Example:
      >>> text = load(context=128)
      >>> text.train.shape[1], bytes(text.train[0, :19])
      (129, b'The "assert" statem')
      >>> bool((text.train[1:, 0] == text.train[:-1, -1]).all())
      True
    """
    if not is_count(context):
        raise Refused(
            f"context={context!r}: expected a positive number of bytes; write context=128"
        )
    context = int(context)
    if tokenizer is not None and (file is None or paragraphs):
        raise Refused(
            f"a tokenizer, file={file!r} and paragraphs={paragraphs}: expected the path of a text, and "
            'no paragraphs; write file="novel.txt", paragraphs=False'
        )
    whole = joined(file, tokenizer, encoding=encoding, cache=cache)
    unit = "bytes" if tokenizer is None else "tokens"
    cut = len(whole) * 9 // 10
    sets = slice(cut), slice(cut, None)
    parts = (
        Text(*[_padded_paragraphs(whole[part].tobytes(), context) for part in sets])
        if paragraphs
        else Text(*[_windows(whole[part], context) for part in sets])
    )
    if not len(parts.train) or not len(parts.test):
        raise Refused(
            f"the text has {len(whole)} {unit}, too few for context={context}: expected at least "
            f"{10 * (context + 1)}; write a smaller context or give more text"
        )
    return parts


def joined(
    file: StrPath | Sequence[StrPath] | None,
    tokenizer: Any,
    *,
    encoding: str | None,
    cache: StrPath | None,
    begins: bool = False,
) -> np.ndarray:
    """All bytes or tokens of a text; see `load`, and `tokens.load` for `begins`."""
    if file is None and tokenizer is not None:
        raise Refused(
            'a tokenizer and file=None: expected the path of a text; write file="novel.txt"'
        )
    if file is None:
        return np.frombuffer(_python_reference(), np.uint8)
    files = find(file)
    if shard := next(filter(shards.holds_tokens, files), None):
        raise Refused(
            f"{shard} holds tokens and no text: write tokens={str(shard)!r} instead of file="
        )
    if tokenizer is None:
        return np.frombuffer(
            _content([*map(str, files)] if files[1:] else os.fspath(files[0])), np.uint8
        )
    return tokens.load(files, tokenizer, encoding=encoding, cache=cache, begins=begins)


def _windows(text: np.ndarray, context: int) -> np.ndarray:
    if len(text) <= context:
        return np.empty((0, context + 1), text.dtype)
    return np.lib.stride_tricks.sliding_window_view(text, context + 1)[::context]


def _padded_paragraphs(content: bytes | bytearray, context: int) -> np.ndarray:
    rows = bytearray()
    for paragraph in _paragraphs(content):
        text = b"\n" + paragraph + b"\n"
        for start in range(0, len(text) - 1, context):
            rows += text[start : start + context + 1].ljust(context + 1, b"\0")
    windows = np.frombuffer(rows, np.uint8).reshape(-1, context + 1)
    windows.setflags(write=False)
    return windows


def _paragraphs(content: bytes | bytearray) -> Iterator[bytes]:
    """What blank lines separate, without empty paragraphs."""
    begin = 0
    while begin < len(content):
        end = content.find(b"\n\n", begin)
        end = len(content) if end < 0 else end
        if paragraph := bytes(content[begin:end]).strip(b"\n"):
            yield paragraph
        begin = end + 2


def _content(file: StrPath | Sequence[StrPath]) -> bytes | bytearray:
    files = [file] if isinstance(file, str | os.PathLike) else [*file]
    try:
        if len(files) == 1:
            return as_utf8(limits.file_bytes(Path(files[0])))
        joined = bytearray()  # grows in place, where `join` needs memory for all files twice
        for number, path in enumerate(files):
            joined += b"\n" if number else b""
            joined += as_utf8(limits.file_bytes(Path(path)))
        return joined
    except OSError as error:
        raise Refused(
            f"file={file!r} cannot be read ({error.strerror}): write the path of a text file"
        ) from error


@lru_cache(maxsize=1)
def _python_reference() -> bytes:
    try:
        from pydoc_data.topics import topics
    except ImportError as error:  # some distributions of Python leave it out
        raise Refused(
            "this Python has no module pydoc_data, the default text: write file= with the path of a text file"
        ) from error
    paragraphs = "\n\n".join(topics[name].strip() for name in sorted(topics)).split("\n\n")
    return "\n\n".join(dict.fromkeys(paragraphs)).encode()
