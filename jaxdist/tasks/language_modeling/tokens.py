"""The tokens or bytes of documents, one document after another."""

import itertools
import os
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.models.pretrained import tokenizer_settings
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling import document_encoding, token_cache
from jaxdist.tasks.language_modeling.document_encoding import DocumentEncoder, Frame, Piece
from jaxdist.tasks.language_modeling.examples import Document, Reader
from jaxdist.tasks.language_modeling.file_split import FileSpans
from jaxdist.tasks.language_modeling.special_tokens import Special, plain_copy
from jaxdist.tasks.language_modeling.token_blocks import Encoding
from jaxdist.utils.result_warnings import warn


class Documents(NamedTuple):
    """Documents in one array.

    Attributes:
      tokens: those of all documents, with their special tokens.
      ends: the position after each document.
      digests: a hash of each document, uint64; 0 for an empty one.
      inner: the positions of the separators that are inside of a record, and so do not end a document.
      remarks: log messages about the records; empty for plain text.
      files: where the files lie that are not empty.
      added: the added tokens in the texts, apart from those around each document.
    """

    tokens: np.ndarray
    ends: np.ndarray
    digests: np.ndarray
    inner: np.ndarray
    remarks: Sequence[str] = ()
    files: FileSpans = FileSpans((), np.zeros(1, int))
    added: Sequence[int] = ()


def load(reader: Reader, tokenizer: Any, special: Special) -> Documents:
    """The documents of a source: as tokens in the cache, or without a tokenizer as bytes in memory."""
    frame = Frame(special.first, special.last, special.separators)
    arrays = _bytes(reader, frame) if tokenizer is None else _tokens(reader, tokenizer, frame)
    tokens, ends, digests, inner, numbers, starts = (
        arrays.get(name, np.zeros(0, int))
        for name in (*Documents._fields[:4], "file_numbers", "file_starts")
    )
    warnings = reader.list_warnings()
    for message in warnings:
        warn(message)

    names = reader.source.files or [reader.source.name]
    files = FileSpans([str(names[number]) for number in numbers], np.append(starts, len(tokens)))
    added = sorted({*map(int, reader.counts["added"])} - {*special.separators})
    return Documents(tokens, ends, digests, inner, reader.remarks() + warnings, files, added)


def _tokens(reader: Reader, tokenizer: Any, frame: Frame) -> Arrays:
    plain = plain_copy(tokenizer)
    dtype = np.promote_types(token_cache.dtype_of(plain), np.min_scalar_type(frame.last or 0))
    encoding = Encoding(
        name="documents",
        about=(plain.to_str(), *frame),
        dtypes={"tokens": dtype, "digests": np.uint64}
        | dict.fromkeys(token_cache.POSITIONS, np.int64),
        make_encoder=partial(
            DocumentEncoder, tokenizer_settings.plain(tokenizer).to_str(), frame, dtype
        ),
        cut_text=partial(document_encoding.cut_text, plain, guesses=True),
    )
    complete = partial(document_encoding.complete_digest, frame)
    load_cache = partial(token_cache.load, reader, complete=complete)
    try:
        arrays, _ = load_cache(encoding)
    except document_encoding.WrongGuessError:  # The work continues at the block with that cut.
        arrays, _ = load_cache(
            encoding._replace(cut_text=partial(document_encoding.cut_text, plain))
        )

    # Each segment of a file has its own start.
    owners = arrays["file_ends"].searchsorted(arrays["file_starts"], side="right")
    numbers, firsts = np.unique(owners, return_index=True)
    return arrays | {"file_numbers": numbers, "file_starts": arrays["file_starts"][firsts]}


def _bytes(reader: Reader, frame: Frame) -> Arrays:
    dtype = np.min_scalar_type(frame.last or 0)
    for file in reader.source.files:
        limits.check(limits.FILE_BYTES, file.stat().st_size if os.path.isfile(file) else 0, file)

    def encoded() -> Iterator[tuple[Document, Piece, np.ndarray]]:
        for document in reader.documents(reader.read_records(keeps_bytes=True), keeps_bytes=True):
            texts = filter(None, document.chunks)
            pairs = itertools.pairwise(itertools.chain([next(texts, "")], texts, [""]))
            for number, (text, following) in enumerate(pairs):
                ids = np.frombuffer(text.encode(errors="surrogateescape"), np.uint8).astype(dtype)
                yield document, Piece(text, 0, is_first=not number, is_last=not following), ids

    buffers: dict[str, tuple[bytearray, np.dtype]] = {}  # a bytearray grows in place
    subject = f"{reader.source.name}, without a tokenizer,"
    between = [ord("\n")] if frame.last is None else []
    for part in document_encoding.join_pieces(encoded(), frame, between):
        for name, x in part.items():
            buffer, _ = buffers.setdefault(name, (bytearray(), x.dtype))
            buffer.extend(x.tobytes())
            limits.check(limits.FILE_BYTES, len(buffer), subject)
    reader.bad_records.check()
    return {name: np.frombuffer(*each) for name, each in buffers.items()}


def unseen(documents: Documents, start: int, trained: Documents) -> tuple[Documents, int]:
    """The held-out tokens from `start` on without the documents that are trained on, and how many these are.

    If `trained` is `documents`, the tokens before `start` are trained on.
    """
    first = int(np.searchsorted(documents.ends, start, side="right"))
    digests, ends = documents.digests[first:], documents.ends[first:] - start
    tokens, inner = documents.tokens[start:], documents.inner[documents.inner >= start] - start
    seen = trained.digests[:first] if trained is documents else trained.digests
    is_copy, step = np.zeros(len(digests), bool), max(1 << 20, len(digests))
    for begin in range(0, len(seen), step):
        is_copy |= np.isin(digests, seen[begin : begin + step])
    if trained is documents:  # the beginning of the first one may be trained on
        is_copy[1:] |= digests[1:] == digests[:1]
    is_copy &= digests != 0
    if is_copy.any():
        sizes, owners = np.diff(ends, prepend=0), np.searchsorted(ends, inner, side="right")
        removed = np.cumsum(sizes * is_copy)
        tokens, inner = (
            tokens[np.repeat(~is_copy, sizes)],
            (inner - removed[owners])[~is_copy[owners]],
        )
        ends, digests = (ends - removed)[~is_copy], digests[~is_copy]
    return Documents(tokens, ends, digests, inner), int(is_copy.sum())
