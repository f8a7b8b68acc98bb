"""Chats in JSON Lines files, tokenized once and packed into rows; the loss counts the assistant's tokens."""

import itertools
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.fields.text import tokens
from jaxdist.fields.text.chat_templates import BEGIN, END, PLAIN, ChatTemplate, Message, Span
from jaxdist.fields.text.documents import json_lines, pieces
from jaxdist.fields.text.row_stream import Arrays, Rows
from jaxdist.models.pretrained import tokenizer_settings
from jaxdist.type_aliases import StrPath

EXAMPLE = (
    '{"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}'
)
ROLES = "system", "user", "assistant", "tool", "developer", "function", "ipython"
COUNTS, BEGINS = (
    1,
    2,
)  # the flags of a token: it counts for the loss; it begins a chat or the padding
OPEN_ROWS = 64  # a chat goes into the fullest of these open rows that it fits into
TOTALS: tuple[str, ...] = "train", "test", "cut", "dropped"
FORMAT = 1  # increase it when the cached rows are made differently


class Chats(NamedTuple):
    """Packed chats.

    Attributes:
      train: the rows to train on.
      test: the rows of the held-out chats.
      totals: the numbers of chats in `train` and `test`, of those that were `cut` to the context, and of
        those that were `dropped` because no token of the assistant was left.
    """

    train: Rows
    test: Rows
    totals: dict[str, int]


class _Chat(NamedTuple):
    text: str
    spans: list[Span]


def holds_chats(file: Path, *, encoding: str | None, prefers_text: bool) -> bool:
    """Whether the first line of a file is a chat. With `prefers_text`, a line that has a "text" is not.

    Raises:
      Refused: the file has chats in another form.
    """
    if not {".jsonl", ".ndjson", ".json"} & {suffix.lower() for suffix in file.suffixes}:
        return False
    with closing(json_lines(file, encoding=encoding)) as lines:
        number, first = next(lines, (1, {}))
    if isinstance(first, dict) and "text" not in first and "conversations" in first:
        raise Refused(
            f'line {number} of {file} has "conversations": expected lines such as {EXAMPLE}'
        )
    if isinstance(first, dict):
        return "messages" in first and not (prefers_text and "text" in first)
    with closing(pieces(file, encoding=encoding, as_lines=False)) as parts:
        if '"messages"' in next(parts).text:
            raise Refused(
                f"line {number} of {file} is not a whole JSON object: expected one chat on each line, "
                f"such as {EXAMPLE}"
            )
    return False


def with_template(tokenizer: Any) -> tuple[Any, bool]:
    """A copy of a tokenizer that has a chat template, and whether that is the plain one."""
    copy, settings = (
        tokens.plain_copy(tokenizer),
        tokenizer_settings.to_save(tokenizer, is_gpt=True),
    )
    is_plain = "chat_template" not in settings
    if is_plain and (end := tokens.ending(copy)) is not None:
        settings.setdefault("eos_token", copy.id_to_token(end))
    tokenizer_settings.attach(copy, {"chat_template": PLAIN, **settings})
    return copy, is_plain


def load(
    files: Sequence[Path],
    tokenizer: Any,
    *,
    context: int,
    holds_out: bool,
    packs: bool = True,
    encoding: str | None = None,
    cache: StrPath | None = None,
) -> Chats:
    """Packs the chats of some files into rows of `context + 1` tokens, which are kept on disk.

    Args:
      files: JSON Lines files with one chat on each line.
      tokenizer: a result of `with_template`.
      context: the number of tokens that a row predicts. A longer chat loses its end.
      holds_out: whether one chat in ten goes into `test`.
      packs: whether a row may have several chats.
      encoding: see `tokens.load`.
      cache: see `tokens.load`.

    Raises:
      Refused: a line is not a chat, or the template rejects it.
    """
    plain = tokens.plain_copy(tokenizer)
    plain.post_processor = None  # it would trim the offsets of tokens that are white space
    about = tokenizer.chat_template, tokenizer.special_tokens_map, context, holds_out, packs, FORMAT
    dtype = tokens.dtype_of(plain)

    def parts() -> Iterator[Arrays]:
        totals: Counter[str] = Counter()
        packers = {
            name: _Packer(name, context + 1, dtype, packs=packs) for name in ("train", "test")
        }
        for whole, flags in _tokenized(_rendered(files, tokenizer, encoding), plain):
            if not (flags[: context + 1] & COUNTS).any():
                totals["dropped"] += 1
                continue
            name = (
                "test" if holds_out and _is_held_out(totals["train"] + totals["test"]) else "train"
            )
            totals.update({name: 1, "cut": int((flags[context + 1 :] & COUNTS).any())})
            yield from packers[name].add(whole[: context + 1], flags[: context + 1])
        for packer in packers.values():
            yield from packer.finish()
        yield {"totals": np.array([totals[name] for name in TOTALS], np.int64)}

    arrays = tokens.kept(files, parts, about=(plain.to_str(), encoding, *about), cache=cache)
    totals = dict(zip(TOTALS, arrays["totals"].tolist(), strict=True))
    return Chats(_rows(arrays, "train", context), _rows(arrays, "test", context), totals)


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

    return Rows(len(counted), read, counted)


def _is_held_out(number: int) -> bool:
    """True for the second chat, and for one in each later ten, at a position that is not periodic."""
    block, place = divmod(number, 10)
    return place == (zlib.crc32(str(block).encode()) % 10 if block else 1)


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


def _tokenized(chats: Iterator[_Chat], tokenizer: Any) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """The tokens of each chat, and their flags."""
    while some := [*itertools.islice(chats, tokens.PIECES)]:
        encoded = tokenizer.encode_batch([chat.text for chat in some], add_special_tokens=False)
        for chat, made in zip(some, encoded, strict=True):
            begins, ends = np.array(made.offsets, np.int64).reshape(-1, 2).T
            flags = np.zeros(len(begins), np.uint8)
            for begin, end in chat.spans:
                flags[(ends > begin) & (begins < end)] = COUNTS
            flags[:1] = BEGINS  # nothing of its own chat comes before the first token
            yield np.array(made.ids, np.uint32), flags


def _rendered(files: Sequence[Path], tokenizer: Any, encoding: str | None) -> Iterator[_Chat]:
    added = [token.content for token in tokenizer.get_added_tokens_decoder().values()]
    sources = tokenizer.chat_template
    sources = sources if isinstance(sources, Mapping) else {"default": sources}
    if "default" not in sources:
        raise Refused(
            f"the tokenizer has the chat templates {[*sources]}: expected one named 'default'"
        )
    templates = {
        name: ChatTemplate(
            sources.get(name, sources["default"]), tokenizer.special_tokens_map, added
        )
        for name in ("default", "tool_use")
    }
    for file in files:
        for number, line in json_lines(file, encoding=encoding):
            try:
                messages = _messages(line)
                extras = {name: line[name] for name in ("tools", "documents") if line.get(name)}
                template = templates["tool_use" if "tools" in extras else "default"]
                text, spans = template.marked(messages, extras)
                chat = _Chat(text, _weighted(spans, messages))
            except Refused as error:
                raise Refused(f"line {number} of {file}: {error}") from None
            yield chat


def _weighted(spans: list[Span], messages: Sequence[Message]) -> list[Span]:
    """The turns that count: OpenAI's format leaves one out by `"weight": 0`."""
    weights = [message.get("weight", 1) for message in messages if message["role"] == "assistant"]
    if all(weight == 1 for weight in weights):
        return spans
    if len(weights) != len(spans) or any(weight not in (0, 1) for weight in weights):
        raise Refused(
            f"the assistant's {len(spans)} turns have the weights {weights}: expected 0 or 1 each"
        )
    return [*itertools.compress(spans, weights)]


def _messages(line: Any) -> list[Message]:
    """The messages of a line, without the entries that are null, which transformers drops too."""
    given = line.get("messages") if isinstance(line, dict) else None
    if not isinstance(given, list) or not all(isinstance(message, dict) for message in given):
        what = "it is not valid JSON" if line is None else 'it has no list of "messages"'
        raise Refused(f"{what}; expected a chat such as {EXAMPLE}")
    messages = [{name: x for name, x in message.items() if x is not None} for message in given]
    for number, message in enumerate(messages, 1):
        if message.get("role") not in ROLES:
            raise Refused(
                f'message {number} has the "role" {message.get("role")!r}: expected system, user, assistant '
                "or tool"
            )
        if "content" in message or not message.get("tool_calls"):
            message["content"] = _text(message.get("content"), number)
    if not any(message["role"] == "assistant" for message in messages):
        raise Refused(
            "no message is the assistant's, so there is nothing to learn from; remove the line"
        )
    return messages


def _text(content: Any, number: int) -> str:
    """The content of a message, which may be a list of parts that are all text."""
    parts = content if isinstance(content, list) else [{"text": content}]
    texts: list[Any] = [part.get("text") if isinstance(part, dict) else None for part in parts]
    if not all(isinstance(text, str) for text in texts):
        raise Refused(f'message {number} has the "content" {str(content)[:40]}: expected a text')
    text = "".join(texts)
    if BEGIN in text or END in text or text != text.encode(errors="replace").decode():
        raise Refused(
            f"message {number} has a code point that is no character, such as half of an emoji"
        )
    return text
