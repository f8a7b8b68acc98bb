"""Cuts documents into windows or paragraphs, of which the last tenth is held out."""

from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.fields.text import examples, tokens
from jaxdist.fields.text.sources import Source
from jaxdist.fields.text.special_tokens import Special


def documents(
    source: Source | None, options: examples.Options, tokenizer: Any, special: Special
) -> tokens.Documents:
    """The documents of a source; None means the Python language reference."""
    if source is not None:
        return tokens.load(examples.Reader(source, options), tokenizer, special)
    if tokenizer is not None or options.columns:
        raise Refused(
            f"a {'column' if options.columns else 'tokenizer'} and file=None: expected the path of a text; "
            'write file="novel.txt"'
        )
    reader = examples.Reader(Source([], [{"text": _python_reference()}]), options)
    return tokens.load(reader, None, special._replace(separators=()))._replace(remarks=())


def split(
    whole: tokens.Documents, context: int, *, paragraphs: bool, has_tokens: bool
) -> tuple[np.ndarray, np.ndarray, int]:
    """The training windows, the held-out ones, and the number of repeated documents that these leave out."""
    if paragraphs and has_tokens:
        raise Refused("a tokenizer and paragraphs=True: expected bytes; write paragraphs=False")

    def rows(text: np.ndarray) -> np.ndarray:
        return (
            _padded_paragraphs(text.tobytes(), context) if paragraphs else _windows(text, context)
        )

    cut = len(whole.tokens) * 9 // 10
    train, test = rows(whole.tokens[:cut]), rows(whole.tokens[cut:])
    if not len(train) or not len(test):
        raise Refused(
            f"the text has {len(whole.tokens)} {'tokens' if has_tokens else 'bytes'}, too few for "
            f"context={context}: expected at least {10 * (context + 1)}; write a smaller context or give "
            "more text"
        )
    unseen, copies = tokens.unseen(whole, cut, whole)
    return train, rows(unseen.tokens) if copies else test, copies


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


@lru_cache(maxsize=1)
def _python_reference() -> str:
    try:
        from pydoc_data.topics import topics
    except ImportError as error:  # some distributions of Python leave it out
        raise Refused(
            "this Python has no module pydoc_data, the default text: write file= with the path of a text file"
        ) from error
    paragraphs = "\n\n".join(topics[name].strip() for name in sorted(topics)).split("\n\n")
    return "\n\n".join(dict.fromkeys(paragraphs))
