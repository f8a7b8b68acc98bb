"""Batches of rows from token shards that are read in blocks, so that the shards can be in object storage."""

from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data.served_batches import notes_batches
from jaxdist.data.shard_order import ShardOrder, Slots, count_open_shards
from jaxdist.data.tfds_reading.folder import make_key
from jaxdist.storage import paths
from jaxdist.storage.shard_cache import Entry
from jaxdist.storage.shard_fetcher import ShardFetcher
from jaxdist.tasks.language_modeling import remote_shards
from jaxdist.tasks.language_modeling.row_stream import (
    Arrays,
    Rows,
    RowStream,
    count_interleaved,
    interleaved,
)

# Blocks of neighboring rows take the place of shards in the order, so the size of the files does not matter.
BLOCK_TOKENS = 1 << 20
OPEN_BLOCKS = 256


class StreamedRowStream:
    """The rows of a `RowStream` in the order of `ShardOrder`. Each group of places mixes the sources itself.

    Args:
      stream: has the sources and the sizes.
      patterns: the files of each source. Those in object storage go through the cache of shards.
      context: the tokens that a row predicts.
      vocabulary: the number of different tokens.
    """

    is_streaming = True

    def __init__(
        self, stream: RowStream, patterns: Sequence[Any], *, context: int, vocabulary: int
    ) -> None:
        self.workers = stream.workers
        self.batch_size = stream.batch_size
        self._stream = stream
        self._context = context
        self._site_workers = stream.workers // stream.sites
        self._sources = [
            _Blocks(rows, pattern, context=context, vocabulary=vocabulary)
            for rows, pattern in zip(stream.sources, patterns, strict=True)
        ]
        self.file_versions = [file.version for source in self._sources for file in source.files]
        self._get_orders = cache(self._make_orders)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> Arrays:
        """The batch of one step, leaves [workers, batch_size, ...]; see `jd.data.Stream.batch`."""
        chosen = np.arange(self.workers) if workers is None else np.asarray(workers)
        sites, places = np.divmod(chosen, self._site_workers)
        shape = len(chosen), len(range(self.batch_size)[examples or slice(None)])
        sources = np.zeros(shape, np.int64)
        rows = np.zeros(shape, np.int64)
        upcoming: list[list[int]] = [[] for _ in self._sources]
        for site in np.unique(sites).tolist():
            mine = sites == site
            orders = self._get_orders(site)
            slots = orders[0].find_slots(step, workers=places[mine].tolist(), examples=examples)
            sources[mine], slots_by_source = self._mix(slots, orders[0].group_size)
            for number, own_slots in enumerate(slots_by_source):
                taken = mine[:, None] & (sources == number)
                rows[taken] = orders[number].find_rows(own_slots)[taken[mine]]
                if step:
                    upcoming[number] += orders[number].list_upcoming(own_slots)

        for number, source in enumerate(self._sources):
            source.begin_batch(rows[sources == number], upcoming[number])
        tokens = np.empty((*shape, self._context + 1), np.int32)
        for number, source in enumerate(self._sources):
            tokens[sources == number] = source.read(rows[sources == number])
        return {"tokens": tokens}

    def _mix(self, slots: Slots, group_size: int) -> tuple[np.ndarray, list[Slots]]:
        """The source of each slot, and for each source the slots with the next position in that source."""
        weights = self._stream.weights
        # Each group starts at its own place in the mixture, so that every batch has the right shares.
        starts = slots.groups * group_size
        places = starts + slots.positions
        sources, _ = interleaved(places, weights)
        positions = count_interleaved(places, weights) - count_interleaved(starts, weights)
        return sources, [Slots(slots.groups, each) for each in positions]

    def _make_orders(self, site: int) -> list[ShardOrder]:
        blocks = sum(len(source.sizes) for source in self._sources)
        return [
            ShardOrder(
                source.sizes,
                workers=self._site_workers,
                batch_size=self.batch_size,
                seed=self._stream.seed,
                open_shards=count_open_shards(blocks, self._site_workers, most=OPEN_BLOCKS),
                counters=(site, number),
            )
            for number, source in enumerate(self._sources)
        ]


class _Blocks:
    """The rows of one source. From object storage they are fetched a block at a time.

    Attributes:
      sizes: the number of rows in each block.
      files: those in object storage.
    """

    def __init__(self, rows: Rows, pattern: Any, *, context: int, vocabulary: int) -> None:
        self._rows = rows
        self._block_rows = max(1, BLOCK_TOKENS // context)
        self.sizes = np.diff(np.arange(0, rows.size, self._block_rows), append=rows.size)
        self._dtype = np.min_scalar_type(vocabulary - 1)
        self._row_tokens = context + 1
        self._row_bytes = self._row_tokens * self._dtype.itemsize

        self._fetcher = None
        urls = remote_shards.list_urls(pattern)
        self.files = remote_shards.find_files(urls)
        if urls:
            versions = [(str(file.path), repr(list(file.version.listed))) for file in self.files]
            self._key = make_key(versions, rows.size, self._block_rows, context, vocabulary)
            self._fetcher = ShardFetcher(
                urls[0], self._make_entry, lambda block, file: file, is_remote=True
            )

    def begin_batch(self, rows: np.ndarray, upcoming: Sequence[int]) -> None:
        if self._fetcher:
            self._fetcher.begin_batch((rows // self._block_rows).tolist(), upcoming=upcoming)

    def read(self, rows: np.ndarray) -> np.ndarray:
        if not self._fetcher:
            return self._rows.read(rows)["tokens"]
        blocks, places = np.divmod(rows, self._block_rows)
        files = self._fetcher.get(blocks.tolist())
        tokens = np.empty((len(rows), self._row_tokens), self._dtype)
        for row, block, place in zip(tokens, blocks.tolist(), places.tolist(), strict=True):
            row[:] = np.fromfile(
                files[block], self._dtype, self._row_tokens, offset=place * self._row_bytes
            )
        return tokens

    def _make_entry(self, block: int) -> Entry:
        size_bytes = int(self.sizes[block]) * self._row_bytes
        return Entry(f"{self._key}-{block}", size_bytes, partial(self._download, block))

    def _download(self, block: int, file: Path) -> None:
        rows = block * self._block_rows + np.arange(self.sizes[block])
        tokens = self._rows.read(rows)["tokens"].astype(self._dtype)
        with paths.explain_os_errors(file.parent, "a block of tokens"):
            file.write_bytes(tokens.tobytes())
