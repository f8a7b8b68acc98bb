"""The data of a language model, from token shards or chats: rows to train on, and held-out rows."""

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist import data
from jaxdist.data.readers.file_search import list_names
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import (
    chat_rendering,
    chats,
    examples,
    shards,
    sources,
)
from jaxdist.tasks.language_modeling.file_split import TEST_ROWS, Split, split_files
from jaxdist.tasks.language_modeling.row_stream import Arrays, Rows
from jaxdist.tasks.language_modeling.sources import Files, Source
from jaxdist.tasks.language_modeling.special_tokens import Special
from jaxdist.utils.result_warnings import warn

# Each figure costs an evaluation, and more files are usually the shards of one data set.
MAX_FIGURES = 16


class Reading(NamedTuple):
    """How files are read; the attributes are arguments of `jd.tasks.text`, or sizes of its model.

    Attributes:
      max_context: if given, chats may enlarge the context up to this length.
      may_cut: whether a chat may be longer than the context.
    """

    context: int
    vocabulary: int
    tokenizer: Any
    special: Special
    held_out: Any
    options: examples.Options
    max_context: int | None = None
    may_cut: bool = True


class HeldOut(NamedTuple):
    """Rows to evaluate on.

    Attributes:
      rows: the rows.
      copies: how many documents, chats or files are left out of them, because they are trained on.
      lines: log messages that describe them.
      files: those from which they come, if the user has named them.
    """

    rows: Rows
    copies: int = 0
    lines: Sequence[str] = ()
    files: Sequence[Any] = ()


class Corpus(NamedTuple):
    """The rows of a language model.

    Attributes:
      train: the sources to train on.
      weights: the weight of each source in the mixture.
      test: the held-out rows of each source.
      read: log messages that describe what was read.
      read_held_out: `read_held_out(files, is_compared=True)` -> a `HeldOut` of other files of this kind,
        which are compared with the training data.
      parts: the held-out rows of each file or text, by its name, if it may get a figure of its own.
      separators: the tokens with which a document begins, unless the rows have `segments`.
      added: the added tokens of the tokenizer that the loss counts.
      closing: the tokens that close an answer.
    """

    train: Sequence[Rows]
    weights: Sequence[float]
    test: Sequence[Rows]
    read: Sequence[str]
    read_held_out: Callable[..., HeldOut]
    parts: Mapping[str, Rows]
    separators: tuple[int, ...] = ()
    added: Sequence[int] = ()
    closing: Sequence[int] = ()


def of_shards(given: Files | Mapping[Any, float], how: Reading) -> Corpus:
    """The windows of token files."""
    weights = dict(given) if isinstance(given, Mapping) else {None: 1.0}
    sources.check_weights(weights, option="tokens", example="bin")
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

    def read_held_out(files: Any, *, is_compared: bool = True) -> HeldOut:
        windows = _windows(files, how, is_trained=False)
        check_has_window(windows)
        _check_filled(windows.shards)
        rows, copies = _unseen(windows, range(windows.size), trained if is_compared else [])
        return HeldOut(rows, copies, files=[shard.name for shard in windows.shards])

    parts = {}
    if how.held_out is None:
        held = [HeldOut(*_unseen(x, i, trained)) for x, i in zip(groups, held_indices, strict=True)]
    else:
        held = [read_held_out(how.held_out)]
        parts, remarks = read_each_file(held[0], read_held_out)
        lines += remarks
    lines += report_copies(sum(x.copies for x in held), "files", how)
    test = [x.rows for x in held]
    shares = [*map(float, weights.values())]
    return Corpus(train, shares, test, lines, read_held_out, parts, how.special.separators)


def _windows(files: Any, how: Reading, *, is_trained: bool = True) -> shards.Windows:
    opened = shards.opened(files, vocabulary=how.vocabulary, is_trained=is_trained)
    return shards.Windows(opened, context=how.context, vocabulary=how.vocabulary)


def _check_filled(files: Sequence[shards.Shard]) -> None:
    names = [shard.name for shard in files if shards.has_unfilled_block(shard)]
    if names:
        raise Refused(
            f"{list_names(names, 3)}: {shards.BLOCK_TOKENS:,} or more tokens in a row are zero, as in a file "
            "that was allocated and not filled; "
            "write it again, without padding, because every token is learned"
        )


def _split_shards(windows: shards.Windows, how: Reading) -> tuple[Rows, Sequence[int]]:
    """The training rows, and the indices of the held-out windows."""
    size = count_training_windows(windows, how)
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
        check_disjoint([other.name], [shard.name])
    kept = indices
    if copies:
        kept = [
            i for i in kept if not any(windows.shards[n] in copies for n, _ in windows.parts(i))
        ]
    return Rows(len(kept), lambda at: windows.read(np.array([kept[i] for i in at]))), len(copies)


def of_chats(
    source: Source, how: Reading, *, packs: bool, template: str, as_records: bool = False
) -> Corpus:
    """The rows of chats; without `packs` each has one passage. `template` is its name for the log.

    With `as_records`, each row has one whole chat, and no chat of the source is held out.
    """

    def load(source: Source, **options: Any) -> chats.Chats:
        reader = examples.Reader(source, how.options)
        options = {"packs": packs and not as_records, **options}
        return chats.load(reader, how.tokenizer, context=how.context, **options)

    def load_held_out(given: Any, *, is_compared: bool = True) -> tuple[chats.Chats, Source]:
        other = sources.find(given, option="held_out", is_trained=False)
        if is_compared:
            check_disjoint(source.files, other.files)
        return load(other, trained=mine if is_compared else None), other

    def read_held_out(given: Any, *, is_compared: bool = True) -> HeldOut:
        loaded, _ = load_held_out(given, is_compared=is_compared)
        return HeldOut(loaded.test if is_compared else loaded.train)

    unit = _name_unit(how)
    holds_out = not as_records and how.held_out is None
    mine = load(source, holds_out=holds_out, max_context=how.max_context, as_records=as_records)
    too_long = mine.totals["cut"] + mine.totals["dropped"]
    if too_long and not how.may_cut:
        raise Refused(
            f"{too_long:,} {unit} of {source.name} would lose their ends in the default context of "
            f"{how.context:,} tokens, and sites and private runs do not derive the context from their data; "
            "choose one that holds yours, the same at all sites, and write context=N (--context N)"
        )
    has_joined_passages = unit == "chats" and mine.totals["passages"] > mine.totals["train"]
    if as_records and has_joined_passages and not packs:
        raise Refused(
            "the chat template gives the answers of a chat different prompts, which the model cannot keep "
            "apart in one row, because it takes neither mask nor segments; end each chat after one answer"
        )
    is_derived = mine.context != how.context
    how = how._replace(context=mine.context)
    held = mine
    remarks = _chat_remarks(mine, how)
    parts = {}
    file_remarks = []
    if how.held_out is not None:
        held, other = load_held_out(how.held_out)
        remarks += [f"held out: {line}" for line in _chat_remarks(held, how)]
        parts, file_remarks = read_each_file(HeldOut(held.test, files=other.files), read_held_out)
    train, test = mine.totals["train"], held.totals["test"]
    has_copies = held.totals["copies"] if held is not mine else train > 1
    if not train or not (test or has_copies):
        fix = f"give more {unit}, or write a larger context"
        if mine.totals["marked_bad"]:
            fix = f"{mine.totals['marked_bad']:,} answers are marked as bad, so {fix}"
        if mine.totals["emptied"]:
            fix = f"choose a chat_template that does not leave out the {list_names([*mine.omitted], 5)}"
        raise Refused(
            f"{source.name} has {train} {unit} to train on and {test} to evaluate with an answer within "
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
    rows = mine.train.size * (2 if how.options.dpo else 1)
    lines = [
        f"{source.name}: {train:,} {unit} in {rows:,} rows of {how.context:,} tokens, and "
        f"{test:,} held-out {unit}",
        f"the loss counts the assistant's {int(mine.train.counted.sum()):,} tokens, with {template}",
        *remarks,
        *report_copies(held.totals["copies"], unit, how),
        *mine.remarks,
        *file_remarks,
    ]
    if is_derived:
        lines.append(f"context={how.context} follows from the lengths of the {unit}")
    if "strftime_now" in str(how.tokenizer.chat_template):
        lines.append(f"the chat template gets the date {chat_rendering.DATE:%Y-%m-%d} on every day")
    return Corpus(
        [mine.train], [1.0], [held.test], lines, read_held_out, parts, (), mine.added, mine.closing
    )


def _name_unit(how: Reading) -> str:
    return "pairs" if how.options.dpo else "chats"


def _chat_remarks(loaded: chats.Chats, how: Reading) -> list[str]:
    """Warnings about the parts of chats that the model will not learn."""
    totals = loaded.totals
    lines = [*loaded.warnings]
    if totals["cut"] or totals["dropped"]:
        lines.append(
            f"context={how.context} is too short for some {_name_unit(how)}: {totals['cut']:,} lose the end "
            f"of an answer, and {totals['dropped']:,} without any answer in it are left out"
        )
    if omitted := [f"{count:,} {kind}" for kind, count in loaded.omitted.items()]:
        lines.append(f"the chat template leaves out {list_names(omitted, 20)}")
    meanings = {
        "emptied": "answers do not count, because the template leaves them empty",
        "unanswered": "chats are left out, because none of their answers counts",
        "blank": 'answers are empty in the data, and are learned so unless they get "weight": 0',
    }
    if how.options.dpo:
        meanings["unanswered"] = (
            "pairs are left out, because their answers are equal or do not count"
        )
    return lines + [f"{totals[name]:,} {what}" for name, what in meanings.items() if totals[name]]


def read_each_file(
    whole: HeldOut, read: Callable[[Any], HeldOut]
) -> tuple[dict[str, Rows], list[str]]:
    """The rows of each held-out file that gets a figure of its own, and log messages about the others."""
    if len(whole.files) > MAX_FIGURES:
        return {}, [f"more than {MAX_FIGURES} held-out files get only one figure for all"]
    if len(whole.files) < 2:
        return {}, []

    parts = {}
    lines = []
    for file in whole.files:
        try:
            parts[str(file)] = read(file).rows
        except Refused as error:  # A file may be too short to stand alone.
            lines.append(f"{file} gets no figure of its own: {error}")
    return parts, lines


def report_copies(copies: int, kind: str, how: Reading) -> list[str]:
    """The log message about held-out examples that are also trained on; a warning if the user chose them."""
    if not copies:
        return []
    message = f"the evaluation leaves out {copies:,} {kind} that are also in the training data"
    if how.held_out is not None:
        warn(message)
    return [message]


def held_out_rows(tests: Sequence[Rows], weights: Sequence[float], count: int | None) -> Arrays:
    """At most `count` held-out rows, evenly spread, from the sources in proportion to their weights."""
    if count is not None and count < 1:
        raise Refused(f"test_windows={count}: expected one or more; write test_windows=64")
    shares = np.array(weights if len(tests) > 1 else [1.0])
    shares = shares[[x.size > 0 for x in tests]]
    tests = [x for x in tests if x.size]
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


def count_training_windows(windows: shards.Windows, how: Reading) -> int:
    """The number of windows that are not held out; rejects a source that has none."""
    held = 0 if how.held_out is not None else min(TEST_ROWS, max(1, windows.size // 10))
    check_has_window(windows, held=held)
    return windows.size - held


def check_has_window(windows: shards.Windows, *, held: int = 0) -> None:
    """Rejects a source that has no window besides so many held-out ones."""
    if windows.size - held < 1:
        raise Refused(
            f"{_name(windows)} has {windows.offsets[-1]:,} tokens, too few for context={windows.context}: "
            f"expected at least {(1 + held) * windows.context + 1:,}; use more text, or a smaller context"
        )


def check_disjoint(trained: Sequence[Any], held_out: Sequence[Any]) -> None:
    """Rejects a file that is in both lists."""
    names = {*map(os.path.realpath, trained)}
    if both := [file for file in held_out if os.path.realpath(file) in names]:
        raise Refused(
            f"{both[0]} is held out and also among the training files: name it only once, with a narrower "
            "pattern if necessary"
        )


def _name(windows: shards.Windows) -> str:
    return list_names([shard.name for shard in windows.shards], 1)
