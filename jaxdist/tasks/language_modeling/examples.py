"""Makes a document, a chat or a pair from the fields of each record, and counts those that are not used."""

import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.records import PLAIN, Record
from jaxdist.errors import Refused
from jaxdist.tasks.language_modeling import chat_records, preferences, sources
from jaxdist.tasks.language_modeling.bad_records import BadRecords
from jaxdist.tasks.language_modeling.chat_records import Chat
from jaxdist.tasks.language_modeling.sources import Source
from jaxdist.type_aliases import StrPath

Columns = tuple[str, ...]
TEXT, MESSAGES = ("text",), ("messages",)
# The fields of each kind of chat. Of several fields, the last has the answer and the others the prompt.
CHATS = MESSAGES, ("conversations",), ("prompt", "completion"), ("instruction", "input", "output")
SURROGATE = re.compile("[\ud800-\udfff]")


class Options(NamedTuple):
    """The arguments of `jd.tasks.text` that say how a source is read."""

    column: str | Sequence[str] | None = None
    encoding: str | None = None
    cache: StrPath | None = None
    skip_bad_records: int = 0
    dpo: bool = False

    @property
    def columns(self) -> Columns:
        """The fields that the user has named."""
        return (self.column,) if isinstance(self.column, str) else tuple(self.column or ())


class Document(NamedTuple):
    """A text, whether it is a record and not a whole file, and the number of its file.

    The text is an iterable of chunks, or the value that the caller has given to a record of plain text.
    """

    chunks: Any
    is_record: bool
    file_number: int


class Reader:
    """Makes examples of the records of a source, and remembers what it has found in them.

    Attributes:
      counts: counters by their topic, such as the fields that are not used.
    """

    def __init__(self, source: Source, options: Options) -> None:
        self.source, self.options = source, options
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.bad_records = BadRecords(options.skip_bad_records)

    def make_part_reader(self) -> Reader:
        """A reader for a part of the source. Its bad records are judged when its summary is merged."""
        return Reader(Source([]), self.options._replace(skip_bad_records=sys.maxsize))

    def summarize(self) -> dict[str, Any]:
        """What has been found, as JSON."""
        bad = self.bad_records
        return {"counts": self.counts, "bad": [bad.count, bad.shown], "has_usable": bad.has_usable}

    def merge(self, summary: Mapping[str, Any]) -> None:
        """Adds the summary of the next part of the source."""
        for topic, counts in summary["counts"].items():
            self.counts[topic].update(counts)
        self.bad_records.has_usable |= summary["has_usable"]
        self.bad_records.extend(*summary["bad"])

    def read_records(self, *, keeps_bytes: bool = False) -> Iterator[Record]:
        """All records of the source; see `byte_streams.decoded` for `keeps_bytes`."""
        check_no_shards(self.source.files)
        return sources.read(self.source, encoding=self.options.encoding, keeps_bytes=keeps_bytes)

    def find_kind(self, *, prefers_text: bool) -> Literal["documents", "chats", "pairs"]:
        """What the first usable record is; `prefers_text` decides if it is both a chat and a document.

        A record is a pair only if it is nothing else.
        """
        known = (TEXT if prefers_text else MESSAGES, TEXT, *CHATS)
        bad_records = BadRecords(self.options.skip_bad_records)
        for record in self.read_records():
            if record.format == PLAIN:
                return "documents"
            try:
                is_chat = self._is_chat(record, self._columns(record, known))
            except Refused as error:
                if preferences.find_answers(record.value) and not self.options.columns:
                    return "pairs"
                bad_records.add(record.place, f"{error} (read as {record.format})")
            else:
                return "chats" if is_chat else "documents"
        bad_records.check()
        return "documents"

    def documents(
        self, records: Iterable[Record], *, keeps_bytes: bool = False
    ) -> Iterator[Document]:
        """The documents of some records, which are for a model of bytes if `keeps_bytes`."""

        def make_document(record: Record) -> Document:
            if record.format == PLAIN and not self.options.columns:
                return Document(record.value, is_record=False, file_number=record.file_number)
            columns = self._columns(record, (TEXT, *CHATS))
            if self._is_chat(record, columns):
                raise Refused(
                    "the file holds chats, which need a tokenizer; use a pretrained model, such as "
                    "HuggingFaceTB/SmolLM2-135M-Instruct"
                    if keeps_bytes
                    else "it is a chat, and documents are expected; train on one kind at a time"
                )
            text = record.value[columns[0]]
            if not isinstance(text, str):
                raise Refused(f'its "{columns[0]}" is {text!r:.40}; expected a text')
            check_characters(text)

            self._count(record, columns, ())
            chunks = sources.Progress().of_text(text, record.place)
            return Document(chunks, is_record=True, file_number=record.file_number)

        return self._convert_records(records, make_document)

    def chats[Example](
        self, records: Iterable[Record], convert: Callable[[Chat], Example]
    ) -> Iterator[Example]:
        """The result of `convert(chat)` for each chat that is not marked as bad."""
        totals = self.counts["totals"]

        def make_chat(record: Record) -> Example | None:
            columns = self._columns(record, (*CHATS, TEXT))
            if not self._is_chat(record, columns):
                raise Refused(f'it has no list of "messages"; {chat_records.EXPECTED}')
            if preferences.is_marked_bad(record.value):
                totals["marked_bad"] += 1
                return None

            chat = chat_records.chat_of(record.value, columns)
            for answer in preferences.find_bad_answers(chat):
                totals["marked_bad"] += 1
                answer["weight"] = 0
            example = convert(chat)

            if "label" not in columns:
                totals["unclear_labels"] += preferences.has_unclear_label(record.value)
            marks = [x for x in ("label", "kto_tag") if record.value.get(x) is True]
            self._count(record, columns, (*chat_records.FIELDS, *marks))
            return example

        return self._convert_records(records, make_chat)

    def pairs[Example](
        self,
        records: Iterable[Record],
        convert: Callable[[preferences.Pair], Example],
        *,
        joins_texts: bool,
    ) -> Iterator[Example]:
        """The result of `convert(pair)` for each record; see `preferences.read_pair`."""

        def make_pair(record: Record) -> Example:
            if record.problem:
                raise Refused(record.problem)
            fields = record.value if isinstance(record.value, Mapping) else {}
            pair = preferences.read_pair(fields, self.options.columns, joins_texts=joins_texts)
            example = convert(pair)
            self._count(record, pair.columns, chat_records.FIELDS)
            return example

        return self._convert_records(records, make_pair)

    def list_warnings(self) -> list[str]:
        """Warnings about the records that have been read."""
        messages = []
        bad_answers = self.counts["totals"]["marked_bad"]
        unclear_labels = self.counts["totals"]["unclear_labels"]
        if self.bad_records.count:
            messages.append(
                f"{self.bad_records.count:,} bad records are skipped: {self.bad_records.describe()}"
            )
        if bad_answers:
            messages.append(
                f"{self.source.name}: {bad_answers:,} answers that are marked as bad are left out"
            )
        if unclear_labels:
            messages.append(
                f'{self.source.name}: {unclear_labels:,} chats with the "label" 0 or "false" are used, '
                "because that may be a class; if it marks a bad answer, save it as the boolean false"
            )
        return messages

    def remarks(self) -> list[str]:
        """Log messages about the records that have been read."""
        lines = [f"{count:,} records {kind}" for kind, count in self.counts["kinds"].items()]
        if unused := [f"{name:.40} ({count:,})" for name, count in self.counts["unused"].items()]:
            lines.append(f"these fields of the records are not used: {list_names(unused, 20)}")
        if all(repr(name) in self.counts["unused"] for name in ("chosen", "rejected")):
            lines.append("to train on the chosen and the rejected answers, write dpo=True (--dpo)")
        return lines

    def _convert_records[Example](
        self, records: Iterable[Record], convert: Callable[[Record], Example | None]
    ) -> Iterator[Example]:
        """Converts the usable records. Once too many are bad, the rest are only checked for the error."""
        bad_records = self.bad_records
        for record in records:
            try:
                example = convert(record)
            except Refused as error:
                reason = f"{error} (read as {record.format})"
                if record.format == PLAIN:  # A whole file is never skipped.
                    raise Refused(f"{record.place}: {reason}") from None
                bad_records.add(record.place, reason)
                continue
            bad_records.has_usable = True
            if example is not None and bad_records.count <= bad_records.allowed:
                yield example

    def _columns(self, record: Record, known: Sequence[Columns]) -> Columns:
        """The fields that the user has named, or the first of the `known` ones that a record has."""
        if record.problem:
            raise Refused(record.problem)
        fields, named = record.value, self.options.columns
        if not isinstance(fields, Mapping):
            what = "it has no fields" if record.format == PLAIN else f"it is {fields!r:.40}"
            raise Refused(f'{what}; expected records such as {{"{(named or known[0])[0]}": ...}}')
        for columns in [named] if named else known:
            if fields.get(columns[0]) is not None and fields.get(columns[-1]) is not None:
                preferences.check_answer(fields, columns)
                return columns
        preferences.reject_pair(fields)
        for columns in [named] if named else known:
            if nulls := [x for x in (columns[0], columns[-1]) if fields.get(x, "") is None]:
                raise Refused(f'it has no "{nulls[0]}", but null; fill it in, or remove the record')
        names = [f"{name!r:.40}" for name, x in fields.items() if x is not None]
        wanted = " and ".join(f'"{x}"' for x in named) or '"text" and no chat'
        raise Refused(
            f"it has no {wanted}, but {list_names(names, 10) or 'only nulls'}; write column='NAME' for "
            "a text or a list of messages, or column=['QUESTION', 'ANSWER']"
        )

    def _is_chat(self, record: Record, columns: Columns) -> bool:
        is_list = columns != TEXT and chat_records.holds_messages(record.value[columns[0]])
        return is_list or len(columns) > 1 or columns in CHATS

    def _count(self, record: Record, columns: Columns, others: Columns) -> None:
        present = [name for name, x in record.value.items() if x is not None]
        used = ", ".join(repr(x) for x in columns if x in present)
        self.counts["kinds"][f"({record.format}) are read from {used}"] += 1
        self.counts["unused"].update(
            repr(x) for x in present if x not in columns and x not in others
        )


def check_no_shards(files: Iterable[Path]) -> None:
    """Rejects files of tokens."""
    # It imports JAX, which the processes that tokenize do not need.
    from jaxdist.tasks.language_modeling import shards

    if shard := next(filter(shards.holds_tokens, files), None):
        raise Refused(
            f"{shard} holds tokens and no text: write tokens={str(shard)!r} instead of file="
        )


def check_characters(text: str) -> None:
    """Rejects a text that no tokenizer accepts."""
    if not text.isascii() and SURROGATE.search(text):
        raise Refused(
            "it has a code point that is no character, such as half of an emoji or a byte of another "
            "encoding; correct it"
        )
