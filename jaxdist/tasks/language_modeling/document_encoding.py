"""Tokenizes documents in pieces, whose tokens are those of the whole text."""

import hashlib
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.records import Record
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling.examples import Document, Reader

# A tokenizer needs about 100 bytes for each character, so it gets a long text in pieces of this length.
CHARACTERS = 1 << 16
MARGIN = 256  # the characters on each side of a cut that may change the tokens there
WORD_END = re.compile(r"\S(?=\s)")
# Hardly any tokenizer has a token that spans a cut between these characters.
PLAIN_CUT = re.compile(r"\S |[^\W_]\n")
UNCOUNTED = -1  # the overlap after a cut that is guessed


class WrongGuessError(Exception):
    """A token spans a cut that was guessed."""


class Piece(NamedTuple):
    """A part of a document.

    Attributes:
      text: its characters.
      overlap: the number of its first tokens that repeat the end of the piece before, or `UNCOUNTED`.
      is_first: whether it begins the document.
      is_last: whether it ends the document.
      following: the margin after it, if its end is a guess that has to be checked.
    """

    text: str
    overlap: int
    is_first: bool
    is_last: bool
    following: str = ""


class Frame(NamedTuple):
    """The tokens around each document: the attributes of `Special`, whose module needs JAX."""

    first: tuple[int, ...]
    last: int | None
    separators: tuple[int, ...]


def load_tokenizer(source: str) -> Any:
    """The tokenizer of a JSON text, without truncation and padding."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_str(source)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


class AddedTokens:
    """Counts the tokens that were added to a vocabulary, which a pretrained model may never have seen."""

    def __init__(self, tokenizer: Any) -> None:
        added = [*tokenizer.get_added_tokens_decoder()]
        self._is_added = np.zeros(max(added, default=0) + 2, bool)
        self._is_added[added] = True

    def count(self, ids: np.ndarray, counts: Counter[str]) -> None:
        """Counts those among some tokens, by the texts of their numbers."""
        counts.update(map(str, ids[self._is_added.take(ids, mode="clip")].tolist()))


class DocumentEncoder:
    """An `Encoder` of documents, with the tokenizer of a JSON text."""

    def __init__(self, source: str, frame: Frame, dtype: np.dtype) -> None:
        self._tokenizer = load_tokenizer(source)
        self._added = AddedTokens(self._tokenizer)
        self._frame = frame
        self._dtype = dtype
        self._end = None if frame.last is None else self._tokenizer.id_to_token(frame.last)

    def __call__(self, reader: Reader, records: Iterator[Record]) -> Iterator[Arrays]:
        """The arrays of `join_pieces` for some records."""
        encoded = self._encode(reader.documents(records), reader.counts["added"])
        return join_pieces(encoded, self._frame)

    def _encode(
        self, documents: Iterator[Document], added: Counter[str]
    ) -> Iterator[tuple[Document, Piece, np.ndarray]]:
        pairs = ((document, piece) for document in documents for piece in self._cut(document))
        for batch in make_batches(pairs, lambda pair: len(pair[1].text)):
            texts = [piece.text for _, piece in batch]
            encoded = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
            for (document, piece), tokens in zip(batch, encoded, strict=True):
                ids = np.array(tokens.ids[piece.overlap :], self._dtype)
                self._added.count(ids, added)
                yield document, piece, ids

    def _cut(self, document: Document) -> Iterator[Piece]:
        if isinstance(document.chunks, Piece):  # A long file arrives in pieces.
            yield self._check(document.chunks)
            return
        for piece, _ in cut_text(self._tokenizer, document.chunks):
            # Chat templates put a line break after the last token.
            may_close = piece.is_last and document.is_record and self._end
            if may_close and piece.text.rstrip().endswith(self._end or ""):
                piece = piece._replace(text=piece.text.rstrip())
            yield piece

    def _check(self, piece: Piece) -> Piece:
        """Does the work at both ends of a piece that `cut_text` has saved by guessing."""
        margin = piece.text[-MARGIN:]
        if piece.following and not _count_before_cut(self._tokenizer, margin, piece.following):
            raise WrongGuessError
        if piece.overlap == UNCOUNTED:
            return piece._replace(overlap=len(_encode_one(self._tokenizer, piece.text[:MARGIN])))
        return piece


def join_pieces(
    encoded: Iterator[tuple[Document, Piece, np.ndarray]],
    frame: Frame,
    between: Sequence[int] = (),
) -> Iterator[Arrays]:
    """The arrays of `Documents` in parts. A document that has its special tokens does not get them again.

    A document whose first piece is missing gets no digest; see `complete_digest`.
    """
    position, digest, gap = 0, hashlib.sha256(), ()
    file_number = None
    has_beginning = False
    for document, piece, ids in encoded:
        before, after, part = [], [], {}
        if len(ids) and document.file_number != file_number:
            file_number = document.file_number
            part["file_numbers"] = np.array([file_number])
            part["file_starts"] = np.array([position])
        if piece.is_first:
            has_beginning = True
            before = [*gap, *frame.first]
            if tuple(ids[: len(frame.first)].tolist()) == frame.first:
                ids = ids[len(frame.first) :]
        if piece.is_last and frame.last is not None:
            after = [frame.last]
            ids = ids[:-1] if ids[-1:].tolist() == after else ids
        if document.is_record and frame.separators:
            is_separator = np.equal.outer(frame.separators, ids).any(0)
            part["inner"] = position + len(before) + np.flatnonzero(is_separator)
        digest.update(ids.tobytes())
        part["tokens"] = np.concatenate([np.array(x, ids.dtype) for x in (before, ids, after)])
        position += len(part["tokens"])
        if piece.is_last:
            part["ends"] = np.array([position])
            if piece.is_first and not len(ids):
                part["digests"] = np.zeros(1, np.uint64)
            elif has_beginning:
                part["digests"] = np.frombuffer(digest.digest()[:8], np.uint64)
            digest, gap = hashlib.sha256(), between
        yield part


def complete_digest(
    frame: Frame, arrays: Arrays, read_earlier: Callable[[int], Iterator[np.ndarray]]
) -> None:
    """A `Completion` that hashes a plain text whose pieces were joined in several segments."""
    if len(arrays["digests"]) == len(arrays["ends"]):
        return
    digest = hashlib.sha256()
    for tokens in read_earlier(len(frame.first)):
        digest.update(tokens.data)
    digest.update((arrays["tokens"] if frame.last is None else arrays["tokens"][:-1]).data)
    arrays["digests"] = np.frombuffer(digest.digest()[:8], np.uint64)


def make_batches[Item](
    items: Iterable[Item], measure: Callable[[Item], int]
) -> Iterator[list[Item]]:
    """Groups texts by their lengths, so that a tokenizer works on several at once, in bounded memory."""
    batch, size = [], 0
    for item in items:
        batch.append(item)
        size += measure(item) + MARGIN
        if size >= 16 * CHARACTERS:
            yield batch
            batch, size = [], 0
    yield batch


def cut_text(
    tokenizer: Any,
    chunks: Iterable[str],
    start: Sequence[int] | None = None,
    *,
    guesses: bool = False,
) -> Iterator[tuple[Piece, Sequence[int]]]:
    """Cuts a text into pieces, and yields each with the `start` at which the next one can be found again.

    A piece begins with the end of the one before, because many tokenizers treat a text's start differently.

    Each cut depends on the one before, so only one process can find them. With `guesses` it does not ask the
    tokenizer about plain cuts. The pieces are the same, unless their encoder raises `WrongGuessError`.
    """
    offset, overlap = start or (0, 0)
    to_skip = offset
    text = ""
    size = CHARACTERS + 3 * MARGIN
    for chunk in chunks:
        for first in range(to_skip, len(chunk), CHARACTERS):
            text += chunk[first : first + CHARACTERS]
            if len(text) > size:
                cut, repeated = _find_cut(tokenizer, text, size - MARGIN, guesses)
                following = text[cut : cut + MARGIN] if repeated == UNCOUNTED else ""
                piece = Piece(
                    text[:cut], overlap, is_first=not offset, is_last=False, following=following
                )
                step = cut - MARGIN if repeated else cut
                text = text[step:]
                offset += step
                overlap = repeated
                yield piece, (offset, overlap)
        to_skip = max(0, to_skip - len(chunk))
    yield Piece(text, overlap, is_first=not offset, is_last=True), (offset + len(text), 0)


def _find_cut(tokenizer: Any, text: str, last: int, guesses: bool) -> tuple[int, int]:
    """A position shortly before `last` that no token spans, and the tokens in the margin before it."""
    words = (cut for cut in range(last - 1, last - MARGIN, -1) if WORD_END.match(text, cut - 1))
    for cut in itertools.chain(words, range(last, last - MARGIN, -1)):
        if guesses and PLAIN_CUT.match(text, cut - 1):
            return cut, UNCOUNTED
        count = _count_before_cut(tokenizer, text[cut - MARGIN : cut], text[cut : cut + MARGIN])
        if count is not None:
            return cut, count
    return last, 0


def _count_before_cut(tokenizer: Any, before: str, after: str) -> int | None:
    """The number of tokens before a cut; None if the text after it changes them."""
    ids = _encode_one(tokenizer, before)
    return len(ids) if _encode_one(tokenizer, before + after)[: len(ids)] == ids else None


def _encode_one(tokenizer: Any, text: str) -> list[int]:
    # A batch of two would wake the threads of the tokenizer, which takes longer than short texts.
    return tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids
