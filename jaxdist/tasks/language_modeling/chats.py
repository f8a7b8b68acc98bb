"""Chats, tokenized once and packed into rows; the loss counts the assistant's tokens."""

import array
import bisect
import itertools
import json
import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.storage import array_cache
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling import chat_encoding, chat_templates, token_cache
from jaxdist.tasks.language_modeling.chat_encoding import BEGINS, COUNTS, ChatEncoder
from jaxdist.tasks.language_modeling.examples import Reader
from jaxdist.tasks.language_modeling.row_stream import Rows, digest_of
from jaxdist.tasks.language_modeling.special_tokens import plain_copy
from jaxdist.tasks.language_modeling.token_blocks import Encoding
from jaxdist.utils.data_choices import keep_held_out

OPEN_ROWS = 64  # a chat goes into the fullest of these open rows that it fits into
TRAIN, TEST, COPY = range(3)  # the sides of the split
LISTED_AT_ONCE = 1 << 16
# A derived context holds this share of the passages, and any other that is at most twice as long as these.
HELD_SHARE = 0.99
CONTEXT_MULTIPLE = 64


class Chats(NamedTuple):
    """Packed chats.

    Attributes:
      train: the rows to train on.
      test: the rows of the held-out chats.
      context: the number of tokens that a row predicts.
      digests: a hash of each chat in `train`, uint64.
      totals: the numbers of chats in `train` and `test`, of those that were `cut` to the context or
        `dropped` because no answer was left in it, of those that are `unanswered` at any length, and of
        `copies` of training chats; that of their `passages`; and the numbers of answers that are `blank`,
        `marked_bad`, or `emptied` by the template.
      omitted: the number of each kind of part that the template has left out.
      closing: the tokens that close an answer.
      added: the added tokens that count.
      remarks: log messages about the records.
      warnings: messages about the records and files that are left out.
    """

    train: Rows
    test: Rows
    context: int
    digests: np.ndarray
    totals: Counter[str]
    omitted: dict[str, int]
    closing: list[int]
    added: list[int]
    remarks: list[str]
    warnings: list[str]


def load(
    reader: Reader,
    tokenizer: Any,
    *,
    context: int,
    packs: bool,
    holds_out: bool = False,
    trained: Chats | None = None,
    max_context: int | None = None,
    as_records: bool = False,
) -> Chats:
    """Packs the chats of a source into rows of `context + 1` tokens.

    The disk has the tokens of each passage once, and the numbers of the passages of each row.

    Args:
      reader: the source.
      tokenizer: a result of `chat_templates.with_template`.
      context: the number of tokens that a row predicts. A longer chat loses its end.
      packs: whether a row may have several passages.
      holds_out: whether one chat in ten goes into `test`. Its copies go with it.
      trained: if given, all chats go into `test`, except for the copies of these.
      max_context: if given, the context grows up to this length, until it holds nearly all chats.
      as_records: whether each row has the passages of exactly one chat. A pair always has two rows.

    Raises:
      Refused: a record is not a chat, or the template rejects it.
    """
    is_dpo = reader.options.dpo
    chats, folder = _tokenize(reader, tokenizer, max_context or context)
    if max_context:
        sizes = np.diff(chats["ends"], prepend=0)
        # Pairs are not packed, so they would fill a longer row with padding.
        context = min(max_context, max(0 if is_dpo else context, _derive_context(sizes)))
        if sizes.max(initial=0) > context + 1:
            reader = Reader(reader.source, reader.options)
            chats, folder = _tokenize(reader, tokenizer, context)

    split = trained.train.digest() if trained else holds_out
    sides = array_cache.load_or_create(
        folder / token_cache.make_key(folder.name, "sides", split),
        lambda: {"sides": _choose_sides(chats["digests"], holds_out, trained)},
    )["sides"]
    if holds_out and not trained:
        sides = np.where(keep_held_out("held-out chats", None, sides == TEST), TEST, TRAIN)

    layout = array_cache.load_or_create(
        folder / token_cache.make_key(folder.name, context, packs, as_records, digest_of([sides])),
        partial(
            _arrange,
            chats,
            sides,
            (1 + is_dpo) * (context + 1),
            packs=packs,
            as_records=as_records or is_dpo,
        ),
    )
    totals = reader.counts["totals"] + Counter(json.loads(layout["totals"].tobytes()))

    warnings = reader.list_warnings()
    files = reader.source.files
    if files and not trained and len(layout["untrained_files"]):
        names = list_names([files[number] for number in layout["untrained_files"]], 5)
        warnings.append(
            f"no chat of {names} is trained on, because each is held out or left out; with held_out= no "
            "chat of these files is held out"
        )
    return Chats(
        train=_rows(chats, layout, "train", context + 1, are_pairs=is_dpo),
        test=_rows(chats, layout, "test", context + 1, are_pairs=is_dpo),
        context=context,
        digests=layout["train_digests"],
        totals=totals,
        omitted=dict(reader.counts["omitted"]),
        closing=sorted(map(tokenizer.token_to_id, reader.counts["closing"])),
        added=sorted(map(int, reader.counts["added"])),
        remarks=reader.remarks(),
        warnings=warnings,
    )


def _tokenize(reader: Reader, tokenizer: Any, context: int) -> token_cache.Cache:
    plain = plain_copy(tokenizer)
    plain.post_processor = None  # it would trim the offsets of tokens that are white space
    templates = (
        chat_templates.find_source(tokenizer),
        chat_templates.find_source(tokenizer, "tool_use"),
    )
    special = tokenizer.special_tokens_map
    encoding = Encoding(
        name="pairs" if reader.options.dpo else "chats",
        about=(plain.to_str(), tokenizer.chat_template, special, context),
        dtypes={"tokens": token_cache.dtype_of(plain), **chat_encoding.DTYPES},
        make_encoder=partial(ChatEncoder, tokenizer.to_str(), templates, special, context + 1),
    )
    return token_cache.load(reader, encoding)


def _derive_context(sizes: np.ndarray) -> int:
    """A context for passages of these sizes. A rare long one must not cost every step its memory.

    >>> _derive_context(np.array([700] * 99 + [1200])), _derive_context(np.array([700] * 99 + [9000]))
    (1216, 704)
    """
    if not len(sizes):
        return CONTEXT_MULTIPLE
    usual = np.quantile(sizes, HELD_SHARE, method="inverted_cdf")
    longest = int(sizes[sizes <= 2 * usual].max())
    return math.ceil((longest - 1) / CONTEXT_MULTIPLE) * CONTEXT_MULTIPLE


def _choose_sides(digests: np.ndarray, holds_out: bool, trained: Chats | None) -> np.ndarray:
    if trained:
        return np.where(np.isin(digests, trained.digests), COPY, TEST)
    if not holds_out:
        return np.full(len(digests), TRAIN)

    _, firsts, originals = np.unique(digests, return_index=True, return_inverse=True)
    sides = bytearray()
    counts = [0, 0]
    for number, first in enumerate(_iterate(firsts[originals])):
        if first < number:
            side = sides[first]
        else:
            side = TEST if _is_held_out(counts[TRAIN], counts[TEST]) else TRAIN
        sides.append(side)
        counts[side] += 1
    return np.frombuffer(sides, np.uint8)


def _arrange(
    chats: Arrays, sides: np.ndarray, length: int, *, packs: bool, as_records: bool
) -> Arrays:
    """The passages of each row of both sides, and what is reported about them."""
    sizes = np.diff(chats["ends"], prepend=0)
    owners = np.repeat(np.arange(len(sides)), chats["passages"])
    fits = np.ones(len(sizes), bool)
    if as_records:
        chat_starts = (chats["ends"] - sizes)[owners.searchsorted(owners)]
        fits = chats["ends"] - chat_starts <= length

    layout = {}
    for name, side in {"train": TRAIN, "test": TEST}.items():
        numbers = np.flatnonzero((sides[owners] == side) & fits)
        if as_records:
            _, records = np.unique(owners[numbers], return_inverse=True)
            record_sizes = np.bincount(records, sizes[numbers]).astype(int)
            rows = _pack(_iterate(record_sizes), length, shares_rows=False)[records]
        else:
            rows = _pack(_iterate(sizes[numbers]), length, shares_rows=packs)
        layout[f"{name}_members"] = numbers[np.argsort(rows, kind="stable")]
        layout[f"{name}_bounds"] = np.append(0, np.cumsum(np.bincount(rows)))
        layout[f"{name}_counted"] = np.bincount(rows, chats["counted"][numbers]).astype(np.int32)
        layout[f"{name}_digests"] = chats["digests"][sides == side]

    trained_files = chats["file_ends"].searchsorted(chats["ends"][sides[owners] == TRAIN])
    layout["untrained_files"] = np.setdiff1d(np.arange(len(chats["file_ends"])), trained_files)
    train, test, copies = np.bincount(sides, minlength=3).tolist()
    cut = np.union1d(np.flatnonzero(chats["is_cut"]), owners[~fits])
    totals = {"train": train, "test": test, "copies": copies, "cut": len(cut)}
    totals["passages"] = len(sizes)
    return layout | {"totals": token_cache.as_array(totals)}


def _rows(chats: Arrays, layout: Arrays, name: str, length: int, *, are_pairs: bool) -> Rows:
    members, bounds, counted, digests = (
        layout[f"{name}_{x}"] for x in ("members", "bounds", "counted", "digests")
    )

    def read(indices: np.ndarray) -> Arrays:
        counts = bounds[indices + 1] - bounds[indices]
        numbers = members[_join_ranges(bounds[indices], counts)]
        if not are_pairs:
            return fill(numbers, counts)
        sides = fill(numbers, np.ones_like(numbers))
        return {
            "tokens": sides["tokens"].reshape(-1, 2, length),
            "counts": sides["weight"].reshape(-1, 2, length - 1),
        }

    def fill(numbers: np.ndarray, counts: np.ndarray) -> Arrays:
        """Rows with so many of these passages each."""
        starts = np.where(numbers > 0, chats["ends"][numbers - 1], 0)
        sizes = chats["ends"][numbers] - starts
        positions = _join_ranges(starts, sizes)
        filled = np.diff(np.cumsum(sizes)[np.cumsum(counts) - 1], prepend=0)[:, None]

        is_filled = np.arange(length) < filled
        ids = np.zeros((len(counts), length), np.int32)
        ids[is_filled] = chats["tokens"][positions]
        flags = np.where(np.arange(length) == filled, BEGINS, 0).astype(np.uint8)
        flags[is_filled] = chats["flags"][positions]
        return {
            "tokens": ids,
            "segments": np.cumsum(flags[:, :-1] & BEGINS > 0, axis=1, dtype=np.int32),
            "weight": flags[:, 1:] & COUNTS > 0,
        }

    return Rows(len(counted), read, counted, lambda: digest_of([digests, counted]))


def _join_ranges(starts: np.ndarray, sizes: np.ndarray) -> np.ndarray:
    """The integers of several ranges.

    >>> _join_ranges(np.array([7, 2]), np.array([2, 3])).tolist()
    [7, 8, 2, 3, 4]
    """
    return np.repeat(starts + sizes - np.cumsum(sizes), sizes) + np.arange(sizes.sum())


def _iterate(values: np.ndarray) -> Iterator[int]:
    """The elements as Python's integers, without a list of them all."""
    starts = range(0, len(values), LISTED_AT_ONCE)
    return itertools.chain.from_iterable(values[i : i + LISTED_AT_ONCE].tolist() for i in starts)


def _is_held_out(train: int, test: int) -> bool:
    """True for the second different chat, and for one in each later ten, at a place that is not periodic."""
    block, place = divmod(train + test, 10)
    if not test:
        return train > 0
    return block > 0 and place == zlib.crc32(str(block).encode()) % 10


def _pack(sizes: Iterable[int], length: int, *, shares_rows: bool) -> np.ndarray:
    """The row of each passage. Rows are numbered in the order in which they are closed.

    >>> _pack([3, 4, 1, 2], 5, shares_rows=True).tolist()
    [0, 1, 1, 0]
    """
    open_rows: list[tuple[int, int]] = []  # the free tokens and the number of each, sorted
    rows = array.array("q")
    closed = array.array("q")
    for size in sizes:
        place = bisect.bisect_left(open_rows, (size,))
        if shares_rows and place < len(open_rows):
            free, row = open_rows.pop(place)
        else:
            free, row = length, len(closed) + len(open_rows)
            if len(open_rows) == OPEN_ROWS:
                closed.append(open_rows.pop(0)[1])
        bisect.insort(open_rows, (free - size, row))
        rows.append(row)
    closed.extend(sorted(row for _, row in open_rows))
    return np.argsort(closed)[np.asarray(rows)]
