"""Cuts the documents of one text, or of a mixture, into rows to train on and held-out rows."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from jaxdist.tasks import overlap
from jaxdist.tasks.language_modeling import corpus, shards, sources, text_windows, tokens
from jaxdist.tasks.language_modeling.corpus import Corpus, HeldOut, Reading
from jaxdist.tasks.language_modeling.file_split import split_files
from jaxdist.tasks.language_modeling.row_stream import Arrays, Rows, digest_of
from jaxdist.tasks.language_modeling.sources import Mixture
from jaxdist.tasks.language_modeling.tokens import Documents

Locate = Callable[[np.ndarray], np.ndarray]
MakeRows = Callable[[Documents, int, Locate], Rows]


def read_texts(mixture: Mixture, how: Reading) -> Corpus:
    """The windows of documents, as tokens or as bytes."""
    names = [x.name if x else "the Python language reference" for x in mixture.sources]
    texts = [_load(source, how) for source in mixture.sources]
    is_mixed = len(texts) > 1
    has_several = is_mixed or len(texts[0].ends) > 1 or texts[0].remarks
    separators = how.special.separators if has_several or how.special.origin == "end_token" else ()
    # The rows of a mixture meet in one batch, so all of them have segments if some need them.
    has_segments = is_mixed and any(len(text.inner) for text in texts)
    make_rows = partial(_make_rows, separators=separators, has_segments=has_segments)

    train = []
    test = []
    lines = []
    copies = 0
    for name, text, weight in zip(names, texts, mixture.weights, strict=True):
        others = [x for x in texts if x is not text]
        rows, held_out = _split(name, text, others, how, make_rows)
        train.append(rows)
        test.append(held_out.rows)
        copies += held_out.copies
        share = f", {weight / sum(mixture.weights):.1%} of the batches" if is_mixed else ""
        lines += [f"{name}: {len(text.tokens):,} {_name_unit(how)}{share}", *text.remarks]

    def read_held_out(given: Any, *, is_compared: bool = True) -> HeldOut:
        source = sources.find(given, option="held_out", is_trained=False)
        if is_compared:
            corpus.check_disjoint(mixture.files, source.files)
        return _read_held_out(source, texts if is_compared else [], how, make_rows)

    parts = dict(zip(names, test, strict=True))
    if how.held_out is not None:
        held_out = read_held_out(how.held_out)
        test, copies = [held_out.rows], held_out.copies
        parts, remarks = corpus.read_each_file(held_out, read_held_out)
        lines += [*held_out.lines, *remarks]
    lines += corpus.report_copies(copies, "documents", how)
    added = [token for text in texts for token in text.added]
    return Corpus(train, mixture.weights, test, lines, read_held_out, parts, separators, added)


def _load(source: sources.Source | None, how: Reading) -> Documents:
    return text_windows.documents(source, how.options, how.tokenizer, how.special)


def _split(
    name: str, text: Documents, others: Sequence[Documents], how: Reading, make_rows: MakeRows
) -> tuple[Rows, HeldOut]:
    """The training rows of a text, and those that it holds out unless there are files for that."""
    size = corpus.count_training_windows(_make_windows(name, text, how), how)
    split = split_files(text.files, how.context, training_size=size, may_shift=True)
    locate = partial(_locate, how.context)

    if split is None:
        train = make_rows(text, size, locate)
        rest, copies = tokens.unseen(text, size * how.context, text)
        rest, copies_of_others = _drop_copies(rest, others)
        rows = make_rows(rest, _make_windows(name, rest, how).size, locate)
        held_out = HeldOut(rows, copies + copies_of_others)
    else:
        train = make_rows(
            text,
            split.training_size,
            lambda rows: split.offset + locate(split.locate_training(rows)),
        )
        positions, copies = text_windows.locate_held_out(text, split, how.context)
        held_out = HeldOut(make_rows(text, len(positions), lambda rows: positions[rows]), copies)
    return train._replace(digest=lambda: digest_of([text.digests])), held_out


def _read_held_out(
    source: sources.Source, trained: Sequence[Documents], how: Reading, make_rows: MakeRows
) -> HeldOut:
    given = _load(source, how)
    corpus.check_has_window(_make_windows(source.name, given, how))
    unseen, copies = _drop_copies(given, trained)
    for text in trained:
        has_plain_text = not given.remarks or not text.remarks
        if has_plain_text:
            overlap.check_passages(text.tokens, unseen.tokens, name=source.name)
    size = _make_windows(source.name, unseen, how).size
    rows = make_rows(unseen, size, partial(_locate, how.context))
    line = f"held out: {source.name}, {len(given.tokens):,} {_name_unit(how)}"
    return HeldOut(rows, copies, [line], source.files)


def _drop_copies(documents: Documents, trained: Sequence[Documents]) -> tuple[Documents, int]:
    total = 0
    for text in trained:
        documents, copies = tokens.unseen(documents, 0, text)
        total += copies
    return documents, total


def _name_unit(how: Reading) -> str:
    return "bytes" if how.tokenizer is None else "tokens"


def _make_windows(name: str, documents: Documents, how: Reading) -> shards.Windows:
    shard = shards.Shard(name, len(documents.tokens), lambda: documents.tokens, "text")
    return shards.Windows([shard], context=how.context, vocabulary=how.vocabulary)


def _locate(context: int, indices: np.ndarray) -> np.ndarray:
    return indices[:, None] * context + np.arange(context + 1)


def _make_rows(
    documents: Documents,
    size: int,
    locate: Locate,
    *,
    separators: Sequence[int],
    has_segments: bool,
) -> Rows:
    """Rows of documents, whose tokens are at the positions `locate(indices)`.

    They also have `segments` if their tokens alone do not tell where the records end.
    """
    inner = documents.inner

    def read(indices: np.ndarray) -> Arrays:
        positions = locate(indices)
        rows = np.asarray(documents.tokens[positions], np.int32)
        if not len(inner) and not has_segments:
            return {"tokens": rows}
        begins = np.isin(rows, separators)
        if len(inner):
            begins &= inner.take(inner.searchsorted(positions), mode="clip") != positions
        return {"tokens": rows, "segments": 1 + np.cumsum(begins[:, :-1], axis=1, dtype=np.int32)}

    return Rows(size, read)
