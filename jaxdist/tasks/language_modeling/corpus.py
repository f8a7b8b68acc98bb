"""The data of a language model, from token shards, chats or texts: rows to train on, and held-out rows."""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist import data
from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.tasks import overlap
from jaxdist.tasks.language_modeling import (
    chat_rendering,
    chats,
    examples,
    shards,
    sources,
    text_windows,
    tokens,
)
from jaxdist.tasks.language_modeling.file_split import TEST_ROWS, Split, split_files
from jaxdist.tasks.language_modeling.row_stream import Arrays, Rows, digest_of
from jaxdist.tasks.language_modeling.sources import Files, Source
from jaxdist.tasks.language_modeling.special_tokens import Special
from jaxdist.utils.data_versions import refuse_new_run
from jaxdist.utils.result_warnings import warn


class Reading(NamedTuple):
    """How files are read; the attributes are arguments of `jd.tasks.text`, or sizes of its model."""

    context: int
    vocabulary: int
    tokenizer: Any
    special: Special
    held_out: Any
    options: examples.Options


class Corpus(NamedTuple):
    """The rows of a language model.

    Attributes:
      train: the sources to train on.
      weights: the weight of each source in the mixture.
      test: the held-out rows of each source.
      read: log messages that describe what was read.
      separators: the tokens with which a document begins, unless the rows have `segments`.
      closing: the tokens that close an answer.
    """

    train: Sequence[Rows]
    weights: Sequence[float]
    test: Sequence[Rows]
    read: Sequence[str]
    separators: tuple[int, ...] = ()
    closing: Sequence[int] = ()


def of_shards(given: Files | Mapping[Any, float], how: Reading) -> Corpus:
    """The windows of token files."""
    weights = dict(given) if isinstance(given, Mapping) else {None: 1.0}
    numbers = all(
        isinstance(x, int | float | np.number) and 0 < x < math.inf for x in weights.values()
    )
    if not weights or not numbers:
        raise Refused(
            f'tokens={given!r}: expected a positive weight for each pattern; write tokens={{"web_*.bin": '
            '0.8, "code_*.bin": 0.2}'
        )
    groups = [_windows(given if key is None else key, how) for key in weights]
    train, lines = [], []
    held_indices = []
    for windows, weight in zip(groups, weights.values(), strict=True):
        rows, indices = _split_shards(windows, how)
        train.append(rows)
        held_indices.append(indices)
        kinds = "; ".join(dict.fromkeys(shard.kind for shard in windows.shards))
        share = f", {weight / sum(weights.values()):.1%} of the batches" if len(weights) > 1 else ""
        lines.append(f"{_name(windows)}: {windows.offsets[-1]:,} tokens ({kinds}){share}")
    if unused := sum(windows.unused for windows in groups):
        lines.append(f"{unused:,} tokens at the ends of files fill no row, and are not used")
    trained = [shard for windows in groups for shard in windows.shards]
    _check_filled(trained)
    if how.held_out is None:
        held = [
            _unseen(x, indices, trained) for x, indices in zip(groups, held_indices, strict=True)
        ]
    else:
        windows = _windows(how.held_out, how, is_trained=False)
        _training_size(windows, how)
        _check_filled(windows.shards)
        held = [_unseen(windows, range(windows.size), trained)]
    lines += report_copies(sum(copies for _, copies in held), "files", how)
    test = [rows for rows, _ in held]
    return Corpus(train, [*map(float, weights.values())], test, lines, how.special.separators)


def _windows(files: Any, how: Reading, *, is_trained: bool = True) -> shards.Windows:
    opened = shards.opened(files, vocabulary=how.vocabulary, is_trained=is_trained)
    return shards.Windows(opened, context=how.context, vocabulary=how.vocabulary)


def _check_filled(files: Sequence[shards.Shard]) -> None:
    names = [shard.name for shard in files if shards.has_unfilled_block(shard)]
    if names:
        refuse_new_run(
            f"{list_names(names, 3)}: {shards.BLOCK_TOKENS:,} or more tokens in a row are zero, as in a file "
            "that was allocated and not filled",
            "write it again, without padding, because every token is learned",
        )


def _split_shards(windows: shards.Windows, how: Reading) -> tuple[Rows, Sequence[int]]:
    """The training rows, and the indices of the held-out windows."""
    size = _training_size(windows, how)
    split = split_files(windows.locate_files(), how.context, training_size=size, may_shift=False)
    if split is None:
        split = Split(0, np.arange(size, windows.size), size)

    def read(rows: np.ndarray) -> Arrays:
        return windows.read(split.locate_training(rows))

    return Rows(split.training_size, read, digest=windows.digest), split.held_out.tolist()


def _unseen(
    windows: shards.Windows, indices: Sequence[int], trained: Sequence[shards.Shard]
) -> tuple[Rows, int]:
    """Those of some windows that lie in no copy of a training shard, and the number of such copies."""
    first, _ = next(windows.parts(indices[0]))
    copies = shards.copies(windows.shards[first:], trained)
    for shard, other in copies.items():
        _check_disjoint([other.name], [shard.name])
    kept = indices
    if copies:
        kept = [
            i for i in kept if not any(windows.shards[n] in copies for n, _ in windows.parts(i))
        ]
    return Rows(len(kept), lambda at: windows.read(np.array([kept[i] for i in at]))), len(copies)


def of_text(source: Source | None, how: Reading) -> Corpus:
    """The windows of documents, as tokens or as bytes."""

    def windows(name: str, documents: tokens.Documents) -> shards.Windows:
        shard = shards.Shard(name, len(documents.tokens), lambda: documents.tokens, "text")
        return shards.Windows([shard], context=how.context, vocabulary=how.vocabulary)

    name = source.name if source else "the Python language reference"
    whole = text_windows.documents(source, how.options, how.tokenizer, how.special)
    size = _training_size(windows(name, whole), how)
    unit = "bytes" if how.tokenizer is None else "tokens"
    lines = [f"{name}: {len(whole.tokens):,} {unit}", *whole.remarks]
    has_several = len(whole.ends) > 1 or whole.remarks or how.special.origin == "end_token"
    separators = how.special.separators if has_several else ()
    split = split_files(whole.files, how.context, training_size=size, may_shift=True)

    def locate(indices: np.ndarray) -> np.ndarray:
        return indices[:, None] * how.context + np.arange(how.context + 1)

    if split is None:
        train = _rows(whole, size, locate, separators)
    else:
        train = _rows(
            whole,
            split.training_size,
            lambda rows: split.offset + locate(split.locate_training(rows)),
            separators,
        )
    train = train._replace(digest=lambda: digest_of([whole.digests]))

    if how.held_out is not None:
        other = _held_out_source(source, how)
        given = text_windows.documents(other, how.options, how.tokenizer, how.special)
        _training_size(windows(other.name, given), how)
        held, copies = tokens.unseen(given, 0, whole)
        has_plain_text = not given.remarks or not whole.remarks
        if has_plain_text:
            overlap.check_passages(whole.tokens, held.tokens, name=other.name)
        lines.append(f"held out: {other.name}, {len(given.tokens):,} {unit}")
        test = _rows(held, windows(name, held).size, locate, separators)
    elif split is None:
        held, copies = tokens.unseen(whole, size * how.context, whole)
        test = _rows(held, windows(name, held).size, locate, separators)
    else:
        positions, copies = text_windows.locate_held_out(whole, split, how.context)
        test = _rows(whole, len(positions), lambda rows: positions[rows], separators)
    return Corpus(
        [train], [1.0], [test], lines + report_copies(copies, "documents", how), separators
    )


def _rows(
    documents: tokens.Documents,
    size: int,
    locate: Callable[[np.ndarray], np.ndarray],
    separators: Sequence[int],
) -> Rows:
    """Rows of documents, whose tokens are at the positions `locate(indices)`.

    They have `segments` if their tokens alone do not tell where the records end.
    """
    inner = documents.inner

    def read(indices: np.ndarray) -> Arrays:
        positions = locate(indices)
        rows = np.asarray(documents.tokens[positions], np.int32)
        if not len(inner):
            return {"tokens": rows}
        is_inner = inner.take(inner.searchsorted(positions), mode="clip") == positions
        begins = np.isin(rows, separators) & ~is_inner
        return {"tokens": rows, "segments": 1 + np.cumsum(begins[:, :-1], axis=1, dtype=np.int32)}

    return Rows(size, read)


def of_chats(
    source: Source, how: Reading, *, packs: bool, template: str, may_split: bool = True
) -> Corpus:
    """The rows of chats; without `packs` each has one chat. `template` is its name for the log.

    Without `may_split`, no chat of the source is held out.
    """

    def load(source: Source, **split: Any) -> chats.Chats:
        reader = examples.Reader(source, how.options)
        return chats.load(reader, how.tokenizer, context=how.context, packs=packs, **split)

    mine = held = load(source, holds_out=may_split and how.held_out is None)
    remarks = _chat_remarks(mine, how)
    if how.held_out is not None:
        held = load(_held_out_source(source, how), trained=mine)
        remarks += [f"held out: {line}" for line in _chat_remarks(held, how)]
    train, test = mine.totals["train"], held.totals["test"]
    has_copies = held.totals["copies"] if held is not mine else train > 1
    if not train or not (test or has_copies):
        fix = "give more chats, or write a larger context"
        if mine.totals["marked_bad"]:
            fix = f"{mine.totals['marked_bad']:,} answers are marked as bad, so {fix}"
        if mine.totals["emptied"]:
            fix = f"choose a chat_template that does not leave out the {list_names([*mine.omitted], 5)}"
        raise Refused(
            f"{source.name} has {train} chats to train on and {test} to evaluate with an answer within "
            f"context={how.context} tokens: expected one or more of each; {fix}"
        )
    if not mine.closing:
        remarks.append(
            "no special token closes an answer, so the model will not learn to stop; write "
            "chat_template='plain', or a template whose tokens the tokenizer has"
        )
    for message in remarks:
        warn(message)

    assert mine.train.counted is not None
    lines = [
        f"{source.name}: {train:,} chats in {mine.train.size:,} rows of {how.context:,} tokens, and "
        f"{test:,} held-out chats",
        f"the loss counts the assistant's {int(mine.train.counted.sum()):,} tokens, with {template}",
        *remarks,
        *report_copies(held.totals["copies"], "chats", how),
        *mine.remarks,
    ]
    if "strftime_now" in str(how.tokenizer.chat_template):
        lines.append(f"the chat template gets the date {chat_rendering.DATE:%Y-%m-%d} on every day")
    return Corpus([mine.train], [1.0], [held.test], lines, closing=mine.closing)


def _chat_remarks(loaded: chats.Chats, how: Reading) -> list[str]:
    """Warnings about the parts of chats that the model will not learn."""
    totals = loaded.totals
    lines = [*loaded.warnings]
    if totals["cut"] or totals["dropped"]:
        lines.append(
            f"context={how.context} is too short for some chats: {totals['cut']:,} lose the end of an "
            f"answer, and {totals['dropped']:,} without any answer in it are left out"
        )
    if omitted := [f"{count:,} {kind}" for kind, count in loaded.omitted.items()]:
        lines.append(f"the chat template leaves out {list_names(omitted, 20)}")
    meanings = {
        "emptied": "answers do not count, because the template leaves them empty",
        "unanswered": "chats are left out, because none of their answers counts",
        "blank": 'answers are empty in the data, and are learned so unless they get "weight": 0',
    }
    return lines + [f"{totals[name]:,} {what}" for name, what in meanings.items() if totals[name]]


def report_copies(copies: int, kind: str, how: Reading) -> list[str]:
    """The log message about held-out examples that are also trained on; a warning if the user chose them."""
    if not copies:
        return []
    message = f"the evaluation leaves out {copies:,} {kind} that are also in the training data"
    if how.held_out is not None:
        warn(message)
    return [message]


def held_out_rows(corpus: Corpus, count: int | None) -> Arrays:
    """At most `count` held-out rows, evenly spread, from the sources in proportion to their weights."""
    if count is not None and count < 1:
        raise Refused(f"test_windows={count}: expected one or more; write test_windows=64")
    shares = np.array(corpus.weights if len(corpus.test) > 1 else [1.0])
    shares, tests = shares[[x.size > 0 for x in corpus.test]], [x for x in corpus.test if x.size]
    if not tests:
        return {}
    shares /= shares.sum()
    total = min(
        count or TEST_ROWS, *(x.size / share for x, share in zip(tests, shares, strict=True))
    )
    parts = []
    for rows, share in zip(tests, shares, strict=True):
        taken = max(1, round(total * share))
        parts.append(rows.read(np.arange(taken) * rows.size // taken))
    arrays = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    return arrays | ({"weight": data.mask_weights(arrays["weight"])} if "weight" in arrays else {})


def _training_size(windows: shards.Windows, how: Reading) -> int:
    """The number of windows that are not held out; rejects a source that has none."""
    held = 0 if how.held_out is not None else min(TEST_ROWS, max(1, windows.size // 10))
    if windows.size - held < 1:
        raise Refused(
            f"{_name(windows)} has {windows.offsets[-1]:,} tokens, too few for context={how.context}: "
            f"expected at least {(1 + held) * how.context + 1:,}; write a smaller context"
        )
    return windows.size - held


def _held_out_source(trained: Source | None, how: Reading) -> Source:
    source = sources.find(how.held_out, option="held_out", is_trained=False)
    _check_disjoint(trained.files if trained else (), source.files)
    return source


def _check_disjoint(trained: Sequence[Any], held_out: Sequence[Any]) -> None:
    names = {*map(os.path.realpath, trained)}
    if both := [file for file in held_out if os.path.realpath(file) in names]:
        raise Refused(
            f"{both[0]} is held out and also among the training files: name it only once, with a narrower "
            "pattern if necessary"
        )


def _name(windows: shards.Windows) -> str:
    return list_names([shard.name for shard in windows.shards], 1)
