"""The tokens or bytes of documents, one document after another."""

import hashlib
import itertools
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.tasks.language_modeling import token_cache
from jaxdist.tasks.language_modeling.examples import Document, Reader
from jaxdist.tasks.language_modeling.file_split import FileSpans
from jaxdist.tasks.language_modeling.row_stream import Arrays
from jaxdist.tasks.language_modeling.special_tokens import Special, plain_copy
from jaxdist.utils.result_warnings import warn

# A tokenizer needs about 100 bytes for each character, so it gets a long text in pieces of this length.
CHARACTERS = 1 << 16
MARGIN = 256  # the characters on each side of a cut that may change the tokens there
WORD_END = re.compile(r"\S(?=\s)")


class Documents(NamedTuple):
    """Documents in one array.

    Attributes:
      tokens: those of all documents, with their special tokens.
      ends: the position after each document.
      digests: a hash of each document, uint64; 0 for an empty one.
      inner: the positions of the separators that are inside of a record, and so do not end a document.
      remarks: log messages about the records; empty for plain text.
      files: where the files lie that are not empty.
    """

    tokens: np.ndarray
    ends: np.ndarray
    digests: np.ndarray
    inner: np.ndarray
    remarks: Sequence[str] = ()
    files: FileSpans = FileSpans((), np.zeros(1, int))


class _Piece(NamedTuple):
    """A part of a document. Its first `overlap` tokens repeat the end of the piece before."""

    text: str
    overlap: int
    is_last: bool
    document: Document


def load(reader: Reader, tokenizer: Any, special: Special) -> Documents:
    """The documents of a source: as tokens in the cache, or without a tokenizer as bytes in memory."""
    arrays = _bytes(reader, special) if tokenizer is None else _tokens(reader, tokenizer, special)
    tokens, ends, digests, inner = (arrays.get(x, np.zeros(0, int)) for x in Documents._fields[:4])
    remarks, warnings = json.loads(arrays["remarks"].tobytes())
    for message in warnings:
        warn(message)

    numbers, starts = arrays.get("file_starts", np.zeros(0, int)).reshape(-1, 2).T
    names = reader.source.files or [reader.source.name]
    files = FileSpans([str(names[number]) for number in numbers], np.append(starts, len(tokens)))
    return Documents(tokens, ends, digests, inner, remarks + warnings, files)


def _tokens(reader: Reader, tokenizer: Any, special: Special) -> Arrays:
    plain = plain_copy(tokenizer)
    dtype = np.promote_types(token_cache.dtype_of(plain), np.min_scalar_type(special.last or 0))
    end = None if special.last is None else plain.id_to_token(special.last)

    def encode(texts: list[str]) -> list[list[int]]:
        return [x.ids for x in plain.encode_batch_fast(texts, add_special_tokens=False)]

    def encoded() -> Iterator[tuple[_Piece, np.ndarray]]:
        pieces = (x for each in reader.documents() for x in _pieces(each, encode, end))
        for some in batches(pieces):
            for piece, ids in zip(some, encode([x.text for x in some]), strict=True):
                yield piece, np.array(ids[piece.overlap :], dtype)

    about = plain.to_str(), special.first, special.last, special.separators
    return token_cache.kept(reader, lambda: _joined(reader, encoded(), special), about=about)


def _bytes(reader: Reader, special: Special) -> Arrays:
    dtype = np.min_scalar_type(special.last or 0)
    for file in reader.source.files:
        limits.check(limits.FILE_BYTES, file.stat().st_size if os.path.isfile(file) else 0, file)

    def encoded() -> Iterator[tuple[_Piece, np.ndarray]]:
        for document in reader.documents(keeps_bytes=True):
            texts = filter(None, document.chunks)
            for text, following in itertools.pairwise(
                itertools.chain([next(texts, "")], texts, [""])
            ):
                ids = np.frombuffer(text.encode(errors="surrogateescape"), np.uint8).astype(dtype)
                yield _Piece(text, 0, not following, document), ids

    buffers: dict[str, tuple[bytearray, np.dtype]] = {}  # a bytearray grows in place
    subject = f"{reader.source.name}, without a tokenizer,"
    between = [ord("\n")] if special.last is None else []
    for part in _joined(reader, encoded(), special, between):
        for name, x in part.items():
            buffer, _ = buffers.setdefault(name, (bytearray(), x.dtype))
            buffer.extend(x.tobytes())
            limits.check(limits.FILE_BYTES, len(buffer), subject)
    return {name: np.frombuffer(*each) for name, each in buffers.items()}


def _joined(
    reader: Reader,
    encoded: Iterator[tuple[_Piece, np.ndarray]],
    special: Special,
    between: Sequence[int] = (),
) -> Iterator[Arrays]:
    """The arrays of `Documents` in parts. A document that has its special tokens does not get them again."""
    position, is_first, digest, gap = 0, True, hashlib.sha256(), ()
    file_number = None
    for piece, ids in encoded:
        before, after, part = [], [], {}
        if len(ids) and piece.document.file_number != file_number:
            file_number = piece.document.file_number
            part["file_starts"] = np.array([file_number, position])
        if is_first:
            before = [*gap, *special.first]
            if tuple(ids[: len(special.first)].tolist()) == special.first:
                ids = ids[len(special.first) :]
        if piece.is_last and special.last is not None:
            after = [special.last]
            ids = ids[:-1] if ids[-1:].tolist() == after else ids
        if piece.document.is_record and special.separators:
            is_separator = np.equal.outer(special.separators, ids).any(0)
            part["inner"] = position + len(before) + np.flatnonzero(is_separator)
        digest.update(ids.tobytes())
        part["tokens"] = np.concatenate([np.array(x, ids.dtype) for x in (before, ids, after)])
        position += len(part["tokens"])
        if piece.is_last:
            value = bytes(8) if is_first and not len(ids) else digest.digest()[:8]
            part |= {"ends": np.array([position]), "digests": np.frombuffer(value, np.uint64)}
            digest, gap = hashlib.sha256(), between
        is_first = piece.is_last
        yield part
    yield {"remarks": token_cache.as_array([reader.remarks(), reader.list_warnings()])}


def batches(items: Iterable[Any]) -> Iterator[list[Any]]:
    """Groups objects with a `text` so that a tokenizer works on several in parallel, in bounded memory."""
    batch, size = [], 0
    for item in items:
        batch.append(item)
        if (size := size + len(item.text) + MARGIN) >= 16 * CHARACTERS:
            yield batch
            batch, size = [], 0
    yield batch


def _pieces(document: Document, encode: Callable[..., Any], end: str | None) -> Iterator[_Piece]:
    """Cuts a document into pieces whose tokens are those of the whole text.

    A piece begins with the end of the one before, because many tokenizers treat a text's start differently.
    """
    text, overlap, size = "", 0, CHARACTERS + 3 * MARGIN
    for chunk in document.chunks:
        for start in range(0, len(chunk), CHARACTERS):
            text += chunk[start : start + CHARACTERS]
            if len(text) > size:
                cut, repeated = _cut(text, size - MARGIN, encode)
                yield _Piece(text[:cut], overlap, False, document)
                text, overlap = text[cut - MARGIN if repeated else cut :], repeated
    # Chat templates put a line break after the last token.
    is_closed = document.is_record and end and text.rstrip().endswith(end)
    yield _Piece(text.rstrip() if is_closed else text, overlap, True, document)


def _cut(text: str, last: int, encode: Callable[..., Any]) -> tuple[int, int]:
    """A position shortly before `last` that no token spans, and the tokens in the margin before it."""
    words = [match.end() for match in WORD_END.finditer(text, last - MARGIN, last)]
    for cut in (*reversed(words), *range(last, last - MARGIN, -1)):
        before, both = encode([text[cut - MARGIN : cut], text[cut - MARGIN : cut + MARGIN]])
        if both[: len(before)] == before:
            return cut, len(before)
    return last, 0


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
