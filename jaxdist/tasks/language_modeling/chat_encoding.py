"""Renders and tokenizes chats, and marks the assistant's tokens."""

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.records import Record
from jaxdist.storage.array_cache import Arrays
from jaxdist.tasks.language_modeling import chat_omissions, chat_turns, document_encoding
from jaxdist.tasks.language_modeling.chat_records import Chat
from jaxdist.tasks.language_modeling.chat_rendering import ChatTemplate
from jaxdist.tasks.language_modeling.examples import Reader, check_characters

# The flags of a token: it counts for the loss; it begins a chat or the padding.
COUNTS, BEGINS = 1, 2
# Apart from the tokens and their flags, the arrays have one element for each chat with an answer that counts.
DTYPES = {
    "flags": np.uint8,
    "ends": np.int64,
    "digests": np.uint64,
    "counted": np.int32,
    "is_cut": np.bool_,
}


class _Rendered(NamedTuple):
    text: str
    spans: list[chat_turns.Span]


class ChatEncoder:
    """An `Encoder` of chats. It adds the topics "omitted" and "closing" to the counts of its reader.

    Args:
      source: the JSON text of the tokenizer.
      templates: the default template, and that for chats with tools.
      special_tokens: see `ChatTemplate`.
      length: a longer chat loses its end.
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
        self._length = length

    def __call__(self, reader: Reader, records: Iterator[Record]) -> Iterator[Arrays]:
        """The arrays of each chat of some records."""
        if self._default.closing:
            reader.counts["closing"][self._default.closing] = 1
        position = 0
        rendered = reader.chats(records, partial(self._render, reader.counts))
        for ids, flags, is_cut in self._tokenize(rendered):
            counted = np.count_nonzero(flags & COUNTS)
            if not counted:
                reader.counts["totals"]["dropped" if is_cut else "unanswered"] += 1
                continue
            position += len(ids)
            yield {
                "tokens": ids,
                "flags": flags,
                "ends": np.array([position]),
                "digests": np.frombuffer(hashlib.sha256(ids.tobytes()).digest()[:8], np.uint64),
                "counted": np.array([counted]),
                "is_cut": np.array([is_cut]),
            }

    def _render(self, counts: Mapping[str, Counter[str]], chat: Chat) -> _Rendered:
        template = self._for_tools if "tools" in chat.variables else self._default
        chat = chat._replace(messages=[*map(template.adapted, chat.messages)])
        omitted, emptied = chat_omissions.of(template, chat)
        answers = {i: x for i, x in enumerate(chat.messages) if x["role"] == "assistant"}
        skipped = emptied | {i for i, x in answers.items() if x.get("weight") == 0}
        text, spans = chat_turns.marked(template, chat, skipped)
        check_characters(text)
        counted = [x for i, x in answers.items() if i not in skipped]
        blank = sum("tool_calls" not in x and not x["content"].strip() for x in counted)
        counts["totals"].update(emptied=len(emptied), blank=blank)
        counts["omitted"].update(omitted)
        # Llama 3 closes some tool calls with another token than its answers.
        for turn in (text[begin:end].rstrip() for begin, end in spans):
            if not turn.endswith((*counts["closing"],)):
                counts["closing"].update(filter(turn.endswith, self._special))
        return _Rendered(text, chat_turns.without(template, chat, text, spans, skipped))

    def _tokenize(
        self, chats: Iterator[_Rendered]
    ) -> Iterator[tuple[np.ndarray, np.ndarray, bool]]:
        """The first tokens of each chat, their flags, and whether an answer is cut."""
        tokenizer, length = self._tokenizer, self._length
        enough = length + document_encoding.MARGIN
        for some in document_encoding.make_batches(chats, lambda chat: len(chat.text)):
            starts = [chat.text[: 8 * enough] for chat in some]
            encoded = tokenizer.encode_batch(starts, add_special_tokens=False)
            for chat, start, made in zip(some, starts, encoded, strict=True):
                while len(made) < enough and len(start) < len(chat.text):
                    start = chat.text[: 2 * len(start)]
                    made = tokenizer.encode(start, add_special_tokens=False)
                begins, ends = np.array(made.offsets, np.int64).reshape(-1, 2).T.copy()
                flags = np.zeros(len(begins), np.uint8)
                for begin, end in chat.spans:
                    flags[ends.searchsorted(begin, side="right") : begins.searchsorted(end)] = (
                        COUNTS
                    )
                flags[:1] = BEGINS  # nothing of its own chat comes before the first token
                is_cut = flags[length:].any() or any(end > len(start) for _, end in chat.spans)
                yield np.array(made.ids[:length], np.uint32), flags[:length], bool(is_cut)
