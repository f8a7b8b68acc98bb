"""Renders and tokenizes chats, and marks the assistant's tokens."""

import hashlib
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.records import Record
from jaxdist.errors import Refused
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling import chat_omissions, chat_turns, document_encoding
from jaxdist.tasks.language_modeling.chat_records import Chat
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate
from jaxdist.tasks.language_modeling.chat_turns import Passage
from jaxdist.tasks.language_modeling.examples import Reader, check_characters
from jaxdist.tasks.language_modeling.preferences import Pair

# The flags of a token: it counts for the loss; it begins a passage or the padding.
COUNTS, BEGINS = 1, 2
# "ends" and "counted" have an element for each passage, and the last three for each chat that has any.
DTYPES = {
    "flags": np.uint8,
    "ends": np.int64,
    "counted": np.int32,
    "passages": np.int32,
    "digests": np.uint64,
    "is_cut": np.bool_,
}


class _Tokenized(NamedTuple):
    """The first tokens of a passage, their flags, and whether an answer is cut."""

    ids: np.ndarray
    flags: np.ndarray
    is_cut: bool


class ChatEncoder:
    """An `Encoder` of chats, or of pairs, each of which is a chat of two passages.

    It adds the topics "omitted", "closing" and "added" to the counts of its reader.

    Args:
      source: the JSON text of the tokenizer.
      templates: the default template, and that for chats with tools.
      special_tokens: see `ChatTemplate`.
      length: a longer passage loses its end.
    """

    def __init__(
        self,
        source: str,
        templates: tuple[str, str],
        special_tokens: Mapping[str, str],
        length: int,
    ) -> None:
        self._tokenizer = document_encoding.load_tokenizer(source)
        self._tokenizer.post_processor = (
            None  # it would trim the offsets of tokens that are white space
        )
        added = self._tokenizer.get_added_tokens_decoder().values()
        names = [token.content for token in added]
        self._default, self._for_tools = (ChatTemplate(x, special_tokens, names) for x in templates)
        self._special = tuple(token.content for token in added if token.special)
        self._added = document_encoding.AddedTokens(self._tokenizer)
        self._length = length

    def __call__(self, reader: Reader, records: Iterator[Record]) -> Iterator[Arrays]:
        """The arrays of each chat of some records."""
        if self._default.closing:
            reader.counts["closing"][self._default.closing] = 1
        position = 0
        if reader.options.dpo:
            render = partial(self._render_pair, reader.counts)
            rendered = reader.pairs(records, render, joins_texts=self._default.is_concatenation)
        else:
            rendered = reader.chats(records, partial(self._render, reader.counts))
        for batch in document_encoding.make_batches(rendered, _count_characters):
            tokenized = self._tokenize([*itertools.chain(*batch)])
            for passages in batch:
                parts = [*itertools.islice(tokenized, len(passages))]
                is_cut = any(part.is_cut for part in parts)
                parts = [part for part in parts if (part.flags & COUNTS).any()]
                if reader.options.dpo and (
                    len(parts) < 2 or np.array_equal(parts[0].ids, parts[1].ids)
                ):
                    parts = []
                if not parts:
                    reader.counts["totals"]["dropped" if is_cut else "unanswered"] += 1
                    continue

                ids = np.concatenate([part.ids for part in parts])
                flags = np.concatenate([part.flags for part in parts])
                self._added.count(ids[flags & COUNTS > 0], reader.counts["added"])
                yield {
                    "tokens": ids,
                    "flags": flags,
                    "ends": position + np.cumsum([len(part.ids) for part in parts]),
                    "counted": np.array([np.count_nonzero(x.flags & COUNTS) for x in parts]),
                    "passages": np.array([len(parts)]),
                    "digests": np.frombuffer(hashlib.sha256(ids.tobytes()).digest()[:8], np.uint64),
                    "is_cut": np.array([is_cut]),
                }
                position += len(ids)

    def _render_pair(self, counts: Mapping[str, Counter[str]], pair: Pair) -> list[Passage]:
        chosen, rejected = (self._render(counts, chat) for chat in (pair.chosen, pair.rejected))
        if len(chosen) > 1 or len(rejected) > 1:
            raise Refused(
                "its chats differ in several answers, to which the chat template gives different prompts; "
                "end both after the first answer that differs"
            )
        return chosen + rejected

    def _render(self, counts: Mapping[str, Counter[str]], chat: Chat) -> list[Passage]:
        template = self._for_tools if "tools" in chat.variables else self._default
        chat = chat._replace(messages=[*map(template.adapted, chat.messages)])
        omitted, emptied = chat_omissions.of(template, chat)
        answers = {i: x for i, x in enumerate(chat.messages) if x["role"] == "assistant"}
        skipped = emptied | {i for i, x in answers.items() if x.get("weight") == 0}
        passages = chat_turns.render_passages(template, chat, skipped)
        for passage in passages:
            check_characters(passage.text)
        counted = [x for i, x in answers.items() if i not in skipped]
        blank = sum("tool_calls" not in x and not x["content"].strip() for x in counted)
        counts["totals"].update(emptied=len(emptied), blank=blank)
        counts["omitted"].update(omitted)
        # Llama 3 closes some tool calls with another token than its answers.
        for turn in (text[begin:end].rstrip() for text, spans in passages for begin, end in spans):
            if not turn.endswith((*counts["closing"],)):
                counts["closing"].update(filter(turn.endswith, self._special))
        return passages

    def _tokenize(self, passages: Sequence[Passage]) -> Iterator[_Tokenized]:
        tokenizer, length = self._tokenizer, self._length
        enough = length + document_encoding.MARGIN
        starts = [passage.text[: 8 * enough] for passage in passages]
        encoded = tokenizer.encode_batch(starts, add_special_tokens=False)
        for (text, spans), start, made in zip(passages, starts, encoded, strict=True):
            while len(made) < enough and len(start) < len(text):
                start = text[: 2 * len(start)]
                made = tokenizer.encode(start, add_special_tokens=False)
            begins, ends = np.array(made.offsets, np.int64).reshape(-1, 2).T.copy()
            flags = np.zeros(len(begins), np.uint8)
            for begin, end in spans:
                flags[ends.searchsorted(begin, side="right") : begins.searchsorted(end)] = COUNTS
            flags[:1] = BEGINS  # nothing of its own passage comes before the first token
            is_cut = flags[length:].any() or any(end > len(start) for _, end in spans)
            yield _Tokenized(np.array(made.ids[:length], np.uint32), flags[:length], bool(is_cut))


def _count_characters(passages: Sequence[Passage]) -> int:
    return sum(len(passage.text) for passage in passages)
