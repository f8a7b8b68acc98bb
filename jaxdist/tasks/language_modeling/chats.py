"""Chats, tokenized once and packed into rows; the loss counts the assistant's tokens."""

import hashlib
import json
import zlib
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.tasks.language_modeling import (
    chat_omissions,
    chat_templates,
    chat_turns,
    token_cache,
    tokens,
)
from jaxdist.tasks.language_modeling.chat_records import Chat
from jaxdist.tasks.language_modeling.examples import Reader, check_characters
from jaxdist.tasks.language_modeling.row_stream import Arrays, Rows, digest_of
from jaxdist.tasks.language_modeling.special_tokens import plain_copy
from jaxdist.utils import data_versions

# The flags of a token: it counts for the loss; it begins a chat or the padding.
COUNTS, BEGINS = 1, 2
OPEN_ROWS = 64  # a chat goes into the fullest of these open rows that it fits into


class Chats(NamedTuple):
    """Packed chats.

    Attributes:
      train: the rows to train on.
      test: the rows of the held-out chats.
      digests: a hash of each chat in `train`, uint64.
      totals: the numbers of chats in `train` and `test`, of those that were `cut` to the context or
        `dropped` because no answer was left in it, of those that are `unanswered` at any length, and of
        `copies` of training chats; and the numbers of answers that are `blank`, `marked_bad`, or `emptied`
        by the template.
      omitted: the number of each kind of part that the template has left out.
      closing: the tokens that close an answer.
      remarks: log messages about the records.
      warnings: messages about the records and files that are left out.
    """

    train: Rows
    test: Rows
    digests: np.ndarray
    totals: Counter[str]
    omitted: dict[str, int]
    closing: list[int]
    remarks: list[str]
    warnings: list[str]


class _Rendered(NamedTuple):
    text: str
    spans: list[chat_turns.Span]
    file_number: int


def load(
    reader: Reader,
    tokenizer: Any,
    *,
    context: int,
    packs: bool,
    holds_out: bool = False,
    trained: Chats | None = None,
) -> Chats:
    """Packs the chats of a source into rows of `context + 1` tokens, which are kept on disk.

    Args:
      reader: the source.
      tokenizer: a result of `chat_templates.with_template`.
      context: the number of tokens that a row predicts. A longer chat loses its end.
      packs: whether a row may have several chats.
      holds_out: whether one chat in ten goes into `test`. Its copies go with it.
      trained: if given, all chats go into `test`, except for the copies of these.

    Raises:
      Refused: a record is not a chat, or the template rejects it.
    """
    plain = plain_copy(tokenizer)
    plain.post_processor = None  # it would trim the offsets of tokens that are white space

    def parts() -> Iterator[Arrays]:
        renderer, dtype = _Renderer(tokenizer), token_cache.dtype_of(plain)
        packers = {x: _Packer(x, context + 1, dtype, packs=packs) for x in ("train", "test")}
        totals = renderer.totals
        sides: dict[int, str] = dict.fromkeys(trained.digests.tolist(), "copies") if trained else {}
        untrained_files = {} if trained else dict(enumerate(reader.source.files))
        rendered = reader.chats(renderer.render)
        for ids, flags, is_cut, file_number in _tokenized(rendered, plain, context + 1):
            if not (flags & COUNTS).any():
                totals["dropped" if is_cut else "unanswered"] += 1
                continue
            digest = np.frombuffer(hashlib.sha256(ids.tobytes()).digest()[:8], np.uint64)
            is_test = trained or (holds_out and _is_held_out(totals["train"], totals["test"]))
            side = sides.setdefault(digest.item(), "test" if is_test else "train")
            totals.update({side: 1, "cut": int(is_cut)})
            if side == "train":
                untrained_files.pop(file_number, None)
            if side in packers:
                yield {f"{side}_digests": digest}
                yield from packers[side].add(ids, flags)
        for packer in packers.values():
            yield from packer.finish()
        closing = sorted(map(plain.token_to_id, renderer.closing))
        totals["marked_bad"] = reader.bad_answers
        warnings = reader.list_warnings()
        if untrained_files:
            warnings.append(
                f"no chat of {list_names([*untrained_files.values()], 5)} is trained on, because each is "
                "held out or left out; with held_out= no chat of these files is held out"
            )
        summary = [totals, renderer.omitted, closing, reader.remarks(), warnings]
        yield {"summary": token_cache.as_array(summary)}

    about = plain.to_str(), tokenizer.chat_template, tokenizer.special_tokens_map, context, packs
    split = trained.train.digest() if trained else holds_out
    arrays = token_cache.kept(reader, parts, about=(*about, split))
    totals, *summary = json.loads(arrays["summary"].tobytes())
    if totals["marked_bad"]:
        data_versions.keeps_fault("it learns answers that are marked as bad")
    train, test = (_rows(arrays, name, context) for name in ("train", "test"))
    return Chats(train, test, arrays.get("train_digests", np.zeros(0)), Counter(totals), *summary)


class _Renderer:
    """Renders chats, and counts what the template does to them; see `Chats` for the attributes."""

    def __init__(self, tokenizer: Any) -> None:
        self.default = chat_templates.of_tokenizer(tokenizer)
        self.for_tools = chat_templates.of_tokenizer(tokenizer, "tool_use")
        added = tokenizer.get_added_tokens_decoder().values()
        self.special = tuple(token.content for token in added if token.special)
        self.totals: Counter[str] = Counter()
        self.omitted: Counter[str] = Counter()
        self.closing = {self.default.closing} - {""}

    def render(self, chat: Chat, file_number: int) -> _Rendered:
        template = self.for_tools if "tools" in chat.variables else self.default
        chat = chat._replace(messages=[*map(template.adapted, chat.messages)])
        omitted, emptied = chat_omissions.of(template, chat)
        answers = {i: x for i, x in enumerate(chat.messages) if x["role"] == "assistant"}
        skipped = emptied | {i for i, x in answers.items() if x.get("weight") == 0}
        text, spans = chat_turns.marked(template, chat, skipped)
        check_characters(text)
        counted = [x for i, x in answers.items() if i not in skipped]
        blank = sum("tool_calls" not in x and not x["content"].strip() for x in counted)
        self.totals.update(emptied=len(emptied), blank=blank)
        self.omitted.update(omitted)
        # Llama 3 closes some tool calls with another token than its answers.
        for turn in (text[begin:end].rstrip() for begin, end in spans):
            if not turn.endswith((*self.closing,)):
                self.closing.update(filter(turn.endswith, self.special))
        return _Rendered(
            text, chat_turns.without(template, chat, text, spans, skipped), file_number
        )


def _rows(arrays: Arrays, name: str, context: int) -> Rows:
    counted = arrays.get(f"{name}_counted", np.zeros(0, np.int32))

    def read(indices: np.ndarray) -> Arrays:
        ids, flags = (
            arrays[f"{name}_{x}"].reshape(-1, context + 1)[indices] for x in ("tokens", "flags")
        )
        return {
            "tokens": ids.astype(np.int32),
            "segments": np.cumsum(flags[:, :-1] & BEGINS > 0, axis=1, dtype=np.int32),
            "weight": flags[:, 1:] & COUNTS > 0,
        }

    digests = arrays.get(f"{name}_digests", np.zeros(0))
    return Rows(len(counted), read, counted, lambda: digest_of([digests, counted]))


def _is_held_out(train: int, test: int) -> bool:
    """True for the second different chat, and for one in each later ten, at a place that is not periodic."""
    block, place = divmod(train + test, 10)
    if not test:
        return train > 0
    return block > 0 and place == zlib.crc32(str(block).encode()) % 10


class _Packer:
    """Fills rows with whole chats, and yields each row when it is closed."""

    def __init__(self, name: str, length: int, dtype: Any, *, packs: bool) -> None:
        self.name, self.length, self.dtype, self.packs = name, length, dtype, packs
        self.rows: list[list[tuple[np.ndarray, np.ndarray]]] = []
        self.free: list[int] = []

    def add(self, ids: np.ndarray, flags: np.ndarray) -> Iterator[Arrays]:
        fitting = [i for i, free in enumerate(self.free) if self.packs and free >= len(ids)]
        if not fitting:
            if len(self.rows) == OPEN_ROWS:
                yield self._closed(self.free.index(min(self.free)))
            self.rows.append([])
            self.free.append(self.length)
        row = min(fitting, key=self.free.__getitem__, default=-1)
        self.rows[row].append((ids, flags))
        self.free[row] -= len(ids)

    def finish(self) -> Iterator[Arrays]:
        while self.rows:
            yield self._closed(0)

    def _closed(self, row: int) -> Arrays:
        ids, flags = map(np.concatenate, zip(*self.rows.pop(row), strict=True))
        free = self.free.pop(row)
        flags = np.pad(flags, (0, free))
        flags[len(ids) : len(ids) + 1] = BEGINS
        return {
            f"{self.name}_tokens": np.pad(ids, (0, free)).astype(self.dtype),
            f"{self.name}_flags": flags,
            f"{self.name}_counted": np.array([(flags & COUNTS).sum()], np.int32),
        }


def _tokenized(
    chats: Iterator[_Rendered], tokenizer: Any, length: int
) -> Iterator[tuple[np.ndarray, np.ndarray, bool, int]]:
    """The first `length` tokens of each chat, their flags, whether an answer is cut, and its file number."""
    enough = length + tokens.MARGIN
    for some in tokens.batches(chats):
        starts = [chat.text[: 8 * enough] for chat in some]
        encoded = tokenizer.encode_batch(starts, add_special_tokens=False)
        for chat, start, made in zip(some, starts, encoded, strict=True):
            while len(made) < enough and len(start) < len(chat.text):
                start = chat.text[: 2 * len(start)]
                made = tokenizer.encode(start, add_special_tokens=False)
            begins, ends = np.array(made.offsets, np.int64).reshape(-1, 2).T.copy()
            flags = np.zeros(len(begins), np.uint8)
            for begin, end in chat.spans:
                flags[ends.searchsorted(begin, side="right") : begins.searchsorted(end)] = COUNTS
            flags[:1] = BEGINS  # nothing of its own chat comes before the first token
            is_cut = flags[length:].any() or any(end > len(start) for _, end in chat.spans)
            yield (
                np.array(made.ids[:length], np.uint32),
                flags[:length],
                bool(is_cut),
                chat.file_number,
            )
