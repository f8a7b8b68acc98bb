"""The batches and the held-out rows of the text task, with the log messages that describe them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist import data
from jaxdist.data.record_stream import RecordStream, shard_records
from jaxdist.errors import Refused
from jaxdist.models.pretrained.tokenizer_settings import plain
from jaxdist.tasks.language_modeling import (
    chat_templates,
    corpus,
    sources,
    text_corpus,
    text_windows,
)
from jaxdist.tasks.language_modeling.corpus import Reading
from jaxdist.tasks.language_modeling.row_stream import Arrays, RowStream, digest_of
from jaxdist.tasks.language_modeling.sources import Mixture, Source
from jaxdist.tasks.language_modeling.streamed_rows import StreamedRowStream


class Order(NamedTuple):
    """The arguments of `jd.tasks.text` that say which rows a step or an evaluation gets."""

    workers: int
    batch_size: int
    seed: int
    sites: int
    test_windows: int | None


class Data(NamedTuple):
    """The data of the task.

    Attributes:
      stream: the training batches.
      test: the held-out rows. If there are none, it is a training row, as the prompt of a sample.
      is_held_out: whether there are held-out rows.
      epoch_steps: see `Task.epoch_steps`.
      digest: see `Task.data_digest`.
      tokenizer: the one to store with the model.
      read: log messages that describe what was read.
      read_file: `read_file(path)` -> the rows on which any other file is evaluated.
      parts: the held-out rows of each file that gets a figure of its own, by its path.
      is_bytes: whether the tokens are the bytes of a text.
      ends: the tokens with which the model learns to end a document or an answer.
      separators: the tokens with which a document begins, unless a batch has `segments`.
      added: the added tokens of the tokenizer that the loss counts.
    """

    stream: Any
    test: Arrays
    is_held_out: bool
    epoch_steps: Sequence[float]
    digest: Callable[[], str]
    tokenizer: Any
    read: list[str]
    read_file: Callable[[Any], Arrays]
    parts: Mapping[str, Arrays]
    is_bytes: bool = False
    ends: Sequence[int] = ()
    separators: tuple[int, ...] = ()
    added: Sequence[int] = ()


def of_windows(source: Source | None, how: Reading, order: Order, *, paragraphs: bool) -> Data:
    """The windows or paragraphs of a text, of which each worker has a fixed share."""
    is_bytes, special = how.tokenizer is None, how.special._replace(first=())
    whole = text_windows.documents(source, how.options, how.tokenizer, special)
    train, rows, test, copies = text_windows.split_each_file(
        whole, how.context, paragraphs=paragraphs, has_tokens=not is_bytes
    )

    def arrays(windows: np.ndarray) -> Arrays:
        # Normalized over the whole data set, so that no worker needs the batches of the others.
        weights = {"weight": data.mask_weights(windows[:, 1:] != 0)} if paragraphs else {}
        return {"bytes" if is_bytes else "tokens": windows, **weights}

    def read_file(file: Any) -> Arrays:
        other = sources.find(file, option="held_out", is_trained=False)
        text = text_windows.documents(other, how.options, how.tokenizer, special)
        windows = text_windows.cut(text.tokens, how.context, paragraphs=paragraphs)
        return arrays(_spread(windows, order.test_windows)) if len(windows) else {}

    shares = [rows[share] for share in data.split.iid(len(rows), order.workers, seed=order.seed)]
    return Data(
        stream=data.Stream(arrays(train), shares, batch_size=order.batch_size, seed=order.seed),
        test=arrays(_spread(test, order.test_windows) if len(test) else train[:1]),
        is_held_out=len(test) > 0,
        epoch_steps=[len(rows) / (order.workers * order.batch_size)],
        digest=lambda: digest_of([whole.digests]),
        tokenizer=how.tokenizer,
        read=[*whole.remarks, *corpus.report_copies(copies, "documents", how), *_ending(how)],
        read_file=read_file,
        parts={},
        is_bytes=is_bytes,
        ends=[] if special.last is None else [special.last],
        added=whole.added,
    )


def of_chats(source: Source, how: Reading, order: Order, *, separates: bool, template: str) -> Data:
    """Rows of chats; see `LanguageModel.separates` and `corpus.of_chats`."""
    rows = corpus.of_chats(source, how, packs=separates, template=template)
    return _of_corpus(rows, how, order)._replace(ends=rows.closing)


def read_private_chats(
    source: Source, how: Reading, order: Order, *, separates: bool, template: str
) -> Data:
    """Chats or pairs as records of DP-SGD: each has a loss of its own, and none is held out."""
    chats = corpus.of_chats(source, how, packs=separates, template=template, as_records=True)
    (rows,) = chats.train

    def read(indices: np.ndarray, generator: np.random.Generator) -> Arrays:
        batch = rows.read(indices)
        if how.options.dpo:
            return batch
        counts = batch["weight"]
        return batch | {"weight": (counts / counts.mean(1, keepdims=True)).astype(np.float32)}

    shards = shard_records(
        rows.size,
        workers=order.workers,
        sites=order.sites,
        batch_size=order.batch_size,
        seed=order.seed,
    )
    # The tokens at which generation stops are exported, so they come from the template alone.
    ends = chat_templates.list_closing(how.tokenizer)
    return _of_corpus(chats, how, order)._replace(stream=RecordStream(shards, read), ends=ends)


def of_documents(
    mixture: Mixture, tokens: Any, how: Reading, order: Order, *, separates: bool
) -> Data:
    """Rows of documents, or of token shards if there are `tokens`."""
    rows = text_corpus.read_texts(mixture, how) if tokens is None else corpus.of_shards(tokens, how)
    loaded, ends = _of_corpus(rows, how, order), rows.separators
    is_bytes, lines = how.tokenizer is None and tokens is None, _ending(how)
    if ends and separates:
        numbers = " and ".join(map(str, ends))
        place = "the end of each record" if "segments" in loaded.test else f"token {numbers}"
        lines.append(f"documents are split at {place}, and do not attend to each other")
        if tokens is not None and not np.isin(loaded.test["tokens"], ends).any():
            lines[-1] += "; no held-out row has that token, so the files may need another end_token"
    elif ends:
        lines.append(
            "documents attend to each other, because the model takes neither mask nor segments"
        )
    elif not is_bytes and how.special.last is None:
        lines.append(
            "no token is known to end a document, so all attend to each other; GPT-2 has end_token=50256"
        )
    return loaded._replace(
        read=loaded.read + lines,
        is_bytes=is_bytes,
        ends=[] if how.special.last is None else [how.special.last],
        separators=ends if separates else (),
    )


def stream_shards(loaded: Data, tokens: Any, how: Reading) -> Data:
    """Changes the result of `of_documents` for token shards to an order that reads them in blocks."""
    patterns = list(tokens) if isinstance(tokens, Mapping) else [tokens]
    stream = StreamedRowStream(
        loaded.stream, patterns, context=how.context, vocabulary=how.vocabulary
    )
    return loaded._replace(stream=stream)


def _of_corpus(rows: corpus.Corpus, how: Reading, order: Order) -> Data:
    options = order._asdict()
    count = options.pop("test_windows")
    test = corpus.held_out_rows(rows.test, rows.weights, count)
    stream = RowStream(sources=rows.train, weights=rows.weights, **options)
    parts = {
        name: corpus.held_out_rows([x], [1], count) for name, x in rows.parts.items() if x.size
    }

    def read_file(file: Any) -> Arrays:
        return corpus.held_out_rows([rows.read_held_out(file, is_compared=False).rows], [1], count)

    return Data(
        stream=stream,
        test=test or rows.train[0].read(np.arange(1)),
        is_held_out=bool(test),
        epoch_steps=stream.epoch_steps,
        digest=stream.digest,
        tokenizer=how.tokenizer,
        read=[*rows.read],
        read_file=read_file,
        parts=parts if len(rows.parts) > 1 or how.held_out is not None else {},
        added=rows.added,
    )


def _ending(how: Reading) -> list[str]:
    if how.tokenizer is None or (last := how.special.last) is None:
        return []
    name = plain(how.tokenizer).id_to_token(last)
    return [f"a document ends with token {last}, {name!r} ({how.special.origin})"]


def _spread(windows: np.ndarray, count: int | None) -> np.ndarray:
    """At most `count` windows, evenly spread over the text; None: all.

    >>> _spread(np.arange(10), 3).tolist()
    [0, 3, 6]
    """
    if count is None or count >= len(windows):
        return windows
    if count < 1:
        raise Refused(f"test_windows={count}: expected one or more; write test_windows=64")
    return windows[np.arange(count) * len(windows) // count]
