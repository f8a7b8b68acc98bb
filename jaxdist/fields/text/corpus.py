"""The data of a language model, from token shards, chats or texts: rows to train on, and held-out rows."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist import data
from jaxdist.errors import Refused
from jaxdist.fields.text import chats, shards, text, tokens
from jaxdist.fields.text.documents import find
from jaxdist.fields.text.row_stream import Arrays, Rows
from jaxdist.type_aliases import StrPath

Files = StrPath | Sequence[StrPath]
TEST_ROWS = 1024  # the most windows that are held out of a source, and evaluated by default


class Reading(NamedTuple):
    """How files are read; the attributes are arguments of `jd.tasks.text`, or sizes of its model."""

    context: int
    vocabulary: int
    tokenizer: Any
    held_out: Files | None
    encoding: str | None
    cache: StrPath | None


class Corpus(NamedTuple):
    """The rows of a language model.

    Attributes:
      train: the sources to train on.
      weights: the weight of each source in the mixture.
      test: the held-out rows of each source.
      read: log messages that describe what was read.
      tokenizer: the one to store with the model; for chats it has their template.
      separators: the tokens with which a document begins.
    """

    train: Sequence[Rows]
    weights: Sequence[float]
    test: Sequence[Rows]
    read: Sequence[str]
    tokenizer: Any = None
    separators: tuple[int, ...] = ()


def of_shards(given: Files | Mapping[Any, float], how: Reading, *, ends: tuple[int, ...]) -> Corpus:
    """The windows of token files; `ends` are the tokens that separate documents if there is no tokenizer."""
    weights = dict(given) if isinstance(given, Mapping) else {None: 1.0}
    numbers = all(
        isinstance(x, int | float | np.number) and 0 < x < math.inf for x in weights.values()
    )
    if not weights or not numbers:
        raise Refused(
            f'tokens={given!r}: expected a positive weight for each pattern; write tokens={{"web_*.bin": '
            '0.8, "code_*.bin": 0.2}'
        )
    train, test, lines, names = [], [], [], set()
    for key, weight in weights.items():
        files: Any = given if key is None else key
        opened = shards.opened(files, vocabulary=how.vocabulary)
        names |= {Path(shard.name).resolve() for shard in opened}
        name = opened[0].name + (f" and {len(opened) - 1:,} more" if opened[1:] else "")
        mine, held = _split(opened, name, how)
        train, test = [*train, mine], [*test, *held]
        kinds = "; ".join(dict.fromkeys(shard.kind for shard in opened))
        share = f", {weight / sum(weights.values()):.1%} of the batches" if len(weights) > 1 else ""
        lines.append(f"{name}: {sum(shard.size for shard in opened):,} tokens ({kinds}){share}")
    if how.held_out is not None:
        _check_disjoint(names, find(how.held_out, option="held_out"))
        test = [_held_out(shards.opened(how.held_out, vocabulary=how.vocabulary), how)]
    ends = ends if how.tokenizer is None else tokens.separators(how.tokenizer)
    return Corpus(train, [*map(float, weights.values())], test, lines, how.tokenizer, ends)


def of_text(file: Files | None, how: Reading) -> Corpus:
    """The windows of text files, as tokens or as bytes."""

    def shard(file: Files | None) -> shards.Shard:
        whole = text.joined(
            file, how.tokenizer, encoding=how.encoding, cache=how.cache, begins=True
        )
        name = "the Python language reference" if file is None else _name(find(file))
        return shards.Shard(name, len(whole), lambda: whole, "text")

    mine, files = shard(file), [] if file is None else find(file)
    train, test = _split([mine], mine.name, how)
    if how.held_out is not None:
        _check_disjoint({file.resolve() for file in files}, find(how.held_out, option="held_out"))
        test = [_held_out([shard(how.held_out)], how)]
    several = len(files) > 1 or any(".jsonl" in file.suffixes for file in files)
    ends = tokens.separators(how.tokenizer) if how.tokenizer is not None and several else ()
    line = f"{mine.name}: {mine.size:,} {'bytes' if how.tokenizer is None else 'tokens'}"
    return Corpus([train], [1.0], test, [line], how.tokenizer, ends)


def of_chats(files: Sequence[Path], how: Reading, *, packs: bool) -> Corpus:
    """The rows of chat files; without `packs` each has one chat."""
    if how.tokenizer is None:
        raise Refused(
            f"{files[0]} holds chats, which need a tokenizer: expected a pretrained model, such as "
            "HuggingFaceTB/SmolLM2-135M-Instruct, with its tokenizer"
        )
    tokenizer, is_plain = chats.with_template(how.tokenizer)

    def load(files: Sequence[Path], *, holds_out: bool) -> chats.Chats:
        options = {"context": how.context, "encoding": how.encoding, "cache": how.cache}
        return chats.load(files, tokenizer, holds_out=holds_out, packs=packs, **options)

    train, test, totals = load(files, holds_out=how.held_out is None)
    if how.held_out is not None:
        others = find(how.held_out, option="held_out")
        _check_disjoint({file.resolve() for file in files}, others)
        test, _, more = load(others, holds_out=False)
        totals = {**totals, "test": more["train"]}
    if not train.size or not test.size:
        raise Refused(
            f"{_name(files)} has {totals['train']} chats to train on and {totals['test']} to evaluate with "
            f"an answer within context={how.context} tokens: expected one or more of each; give more chats, "
            "or write a larger context"
        )
    assert train.counted is not None
    whose = (
        "a plain chat template, because the model has none"
        if is_plain
        else "the model's chat template"
    )
    lines = [
        f"{_name(files)}: {totals['train']:,} chats in {train.size:,} rows of {how.context:,} tokens, and "
        f"{totals['test']:,} held-out chats",
        f"the loss counts the assistant's {int(train.counted.sum()):,} tokens, with {whose}",
    ]
    if totals["cut"] or totals["dropped"]:
        lines.append(
            f"context={how.context} is too short for some chats: {totals['cut']:,} lose the end of an "
            f"answer, and {totals['dropped']:,} without any answer in it are left out"
        )
    return Corpus([train], [1.0], [test], lines, tokenizer)


def held_out_rows(corpus: Corpus, count: int | None) -> Arrays:
    """At most `count` held-out rows, evenly spread, from the sources in proportion to their weights."""
    if count is not None and count < 1:
        raise Refused(f"test_windows={count}: expected one or more; write test_windows=64")
    shares = np.array(corpus.weights if len(corpus.test) > 1 else [1.0])
    shares /= shares.sum()
    total = min(
        count or TEST_ROWS, *(x.size / share for x, share in zip(corpus.test, shares, strict=True))
    )
    parts = []
    for rows, share in zip(corpus.test, shares, strict=True):
        taken = max(1, round(total * share))
        parts.append(rows.read(np.arange(taken) * rows.size // taken))
    arrays = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    return arrays | ({"weight": data.mask_weights(arrays["weight"])} if "weight" in arrays else {})


def _split(opened: Sequence[shards.Shard], name: str, how: Reading) -> tuple[Rows, list[Rows]]:
    """The windows to train on, and the last ones for the evaluation unless that has files of its own."""
    rows = shards.windows(opened, context=how.context, vocabulary=how.vocabulary)
    held = 0 if how.held_out is not None else min(TEST_ROWS, max(1, rows.size // 10))
    if (size := rows.size - held) < 1:
        raise Refused(
            f"{name} has {sum(shard.size for shard in opened):,} tokens, too few for context={how.context}: "
            f"expected at least {(1 + held) * how.context + 1:,} in one file; write a smaller context"
        )
    last = Rows(held, lambda indices: rows.read(indices + size))
    return rows._replace(size=size), [last] if held else []


def _held_out(opened: Sequence[shards.Shard], how: Reading) -> Rows:
    return _split(opened, opened[0].name, how)[0]


def _check_disjoint(trained: set[Path], held_out: Sequence[Path]) -> None:
    if both := [file for file in held_out if file.resolve() in trained]:
        raise Refused(
            f"{both[0]} is held out and also among the training files: write a narrower pattern"
        )


def _name(files: Sequence[Path]) -> str:
    return f"{files[0]}" + (f" and {len(files) - 1:,} more" if files[1:] else "")
