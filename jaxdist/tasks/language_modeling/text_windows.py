"""Cuts documents into windows or paragraphs, of which a tenth is held out."""

from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import examples, file_split, tokens
from jaxdist.tasks.language_modeling.sources import Source
from jaxdist.tasks.language_modeling.special_tokens import Special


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


def cut(text: np.ndarray, context: int, *, paragraphs: bool) -> np.ndarray:
    """The windows of a text, or its padded paragraphs: [rows, context + 1]."""
    return _padded_paragraphs(text.tobytes(), context) if paragraphs else _windows(text, context)


def split(
    whole: tokens.Documents, context: int, *, paragraphs: bool, has_tokens: bool
) -> tuple[np.ndarray, np.ndarray, int]:
    """The training windows, the held-out ones, and the number of repeated documents that these leave out."""
    if paragraphs and has_tokens:
        raise Refused("a tokenizer and paragraphs=True: expected bytes; write paragraphs=False")

    rows = partial(cut, context=context, paragraphs=paragraphs)
    end = len(whole.tokens) * 9 // 10
    train, test = rows(whole.tokens[:end]), rows(whole.tokens[end:])
    if not len(train) or not len(test):
        raise Refused(
            f"the text has {len(whole.tokens)} {'tokens' if has_tokens else 'bytes'}, too few for "
            f"context={context}: expected at least {10 * (context + 1)}; write a smaller context or give "
            "more text"
        )
    unseen, copies = tokens.unseen(whole, end, whole)
    return train, rows(unseen.tokens) if copies else test, copies


def split_each_file(
    whole: tokens.Documents, context: int, *, paragraphs: bool, has_tokens: bool
) -> tuple[np.ndarray, np.ndarray, np.ndarray, int]:
    """Like `split`, but trains on every file. The second result has the rows of the first to train on."""
    train, test, copies = split(whole, context, paragraphs=paragraphs, has_tokens=has_tokens)
    training_size = (len(whole.tokens) * 9 // 10 - 1) // context
    by_file = file_split.split_files(
        whole.files, context, training_size=training_size, may_shift=True
    )
    if by_file is None:
        return train, np.arange(len(train)), test, copies

    positions, copies = locate_held_out(whole, by_file, context)
    if not paragraphs:
        # Without its held-out windows the text would be no view, and would have to fit in memory.
        windows = _windows(whole.tokens[by_file.offset :], context)
        rows = by_file.locate_training(np.arange(by_file.training_size))
        return windows, rows, whole.tokens[positions], copies

    starts = by_file.offset + by_file.held_out * context
    training_parts = np.split(whole.tokens, np.stack([starts, starts + context], axis=1).ravel())[
        ::2
    ]
    positions = positions[:, :-1].ravel()
    test_parts = np.split(whole.tokens[positions], np.flatnonzero(np.diff(positions) > 1) + 1)
    train = _padded_paragraphs(b"\n\n".join(map(bytes, training_parts)), context)
    test = _padded_paragraphs(b"\n\n".join(map(bytes, test_parts)), context)
    return train, np.arange(len(train)), test, copies


def locate_held_out(
    whole: tokens.Documents, by_file: file_split.Split, context: int
) -> tuple[np.ndarray, int]:
    """The positions [rows, context + 1] to evaluate, and the number of repeated documents left out."""
    rows = by_file.offset + by_file.held_out[:, None] * context + np.arange(context + 1)
    positions = np.unique(rows)
    owners = whole.ends.searchsorted(positions, side="right")
    held, held_sizes = np.unique(owners, return_counts=True)
    starts = np.where(held > 0, whole.ends[held - 1], 0)
    is_partly_trained = held_sizes < whole.ends[held] - starts

    trained = np.delete(whole.digests, held[~is_partly_trained])
    trained.sort()
    digests = whole.digests[held]
    occurrences = trained.searchsorted(digests, side="right") - trained.searchsorted(digests)
    is_copy = (occurrences > is_partly_trained) & (digests != 0)
    if is_copy.any():
        rows = _windows(positions[~np.repeat(is_copy, held_sizes)], context)
    return rows, int(is_copy.sum())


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
