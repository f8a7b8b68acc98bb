"""Fetches the shards of a stream in background threads, and keeps those of its latest batches at hand."""

import collections
import contextvars
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence, Set
from pathlib import Path
from typing import Any

from jaxdist.storage.downloader import DOWNLOADS_AT_ONCE
from jaxdist.storage.shard_cache import Entry, ShardCache
from jaxdist.utils import terminal

PROGRESS_SECONDS = 5.0


class ShardFetcher:
    """Makes numbered shards local, and opens them. Its methods may be called from several threads.

    Args:
      name: the name of the data, for messages.
      locate: `locate(shard)` returns its entry for the cache, or its path if it is read in place.
      open_shard: `open_shard(shard, path)` returns what a reader needs, such as an index.
      is_remote: whether `locate` returns entries.
    """

    def __init__(
        self,
        name: str,
        locate: Callable[[int], Entry | Path],
        open_shard: Callable[[int, Path], Any],
        *,
        is_remote: bool,
    ) -> None:
        self._name = name
        self._locate = locate
        self._open_shard = open_shard
        self._cache = ShardCache() if is_remote else None
        self._caller_lock = threading.Lock()
        self._condition = threading.Condition()  # It guards all of the following.
        self._batch = 0
        # This maps each shard to the last batch for which it stays at hand.
        self._held_until: dict[int, int] = {}
        self._upcoming: Sequence[int] = ()
        self._queue: collections.deque[int] = collections.deque()
        self._running: set[int] = set()
        self._readers: dict[int, Any] = {}
        self._errors: dict[int, Exception] = {}
        self._thread_count = 0

    def begin_batch(
        self, shards: Iterable[int], *, upcoming: Sequence[int] = (), later_batches: int = 0
    ) -> None:
        """Starts to fetch the shards of a batch, and releases those that earlier batches no longer hold.

        Args:
          shards: those of the batch.
          upcoming: those to fetch afterwards, in this order, as far as the cache has room.
          later_batches: how many more batches may begin before this one has been read.
        """
        with self._caller_lock, self._condition:
            self._begin_batch(set(shards), upcoming, later_batches)

    def get(self, shards: Iterable[int]) -> dict[int, Any]:
        """Waits for some shards. Unless all of them are held, they begin a batch."""
        requested_shards = set(shards)
        with self._caller_lock, self._condition:
            if not requested_shards <= self._held_until.keys():
                self._begin_batch(requested_shards, self._upcoming, 0)
            reported_at = time.monotonic()
            while missing := requested_shards - self._readers.keys():
                for shard in missing & self._errors.keys():
                    raise self._errors.pop(shard)
                self._enqueue(missing)
                self._condition.wait(1)  # Python notices some signals only when a wait ends.
                if time.monotonic() - reported_at >= PROGRESS_SECONDS:
                    self._report_progress(requested_shards)
                    reported_at = time.monotonic()
            return {shard: self._readers[shard] for shard in requested_shards}

    def _begin_batch(self, shards: set[int], upcoming: Sequence[int], later_batches: int) -> None:
        self._batch += 1
        held = {shard: last for shard, last in self._held_until.items() if last >= self._batch}
        for shard in shards:
            held[shard] = max(held.get(shard, 0), self._batch + later_batches)
        if held.keys() != self._held_until.keys() or set(upcoming) != set(self._upcoming):
            self._claim(held.keys(), upcoming)
            self._queue.clear()
            self._enqueue([*held, *upcoming])
        self._held_until = held
        self._upcoming = upcoming

    def _claim(self, held: Set[int], upcoming: Sequence[int]) -> None:
        """Protects shards from eviction, and forgets all others."""
        if self._cache:
            self._cache.claim(
                needed=self._list_entries(held), upcoming=self._list_entries(upcoming)
            )
        newly_held = held - self._held_until.keys()
        evicted = set(filter(self._is_evicted, newly_held))
        claimed = {*held, *upcoming} - evicted
        self._readers = {shard: x for shard, x in self._readers.items() if shard in claimed}
        self._errors = {shard: x for shard, x in self._errors.items() if shard in held}

    def _list_entries(self, shards: Iterable[int]) -> list[Entry]:
        return [entry for entry in map(self._locate, shards) if isinstance(entry, Entry)]

    def _is_evicted(self, shard: int) -> bool:
        cache = self._cache
        return bool(cache) and not all(map(cache.find, self._list_entries([shard])))

    def _enqueue(self, shards: Iterable[int]) -> None:
        """Puts shards at the front of the queue, and starts threads for them."""
        started_shards = {*self._readers, *self._running, *self._errors}
        new_shards = [shard for shard in shards if shard not in started_shards]
        self._queue = collections.deque(dict.fromkeys([*new_shards, *self._queue]))
        for _ in range(min(len(self._queue), DOWNLOADS_AT_ONCE - self._thread_count)):
            # The thread is a daemon, so that an ending process does not wait for a download.
            run = contextvars.copy_context().run
            threading.Thread(
                target=run, args=(self._fetch_queued_shards,), name="shards", daemon=True
            ).start()
            self._thread_count += 1

    def _fetch_queued_shards(self) -> None:
        while True:
            with self._condition:
                if not self._queue:
                    self._thread_count -= 1
                    return
                shard = self._queue.popleft()
                is_needed = shard in self._held_until
                self._running.add(shard)
            self._fetch(shard, is_needed=is_needed)
            with self._condition:
                self._running.remove(shard)
                self._condition.notify_all()

    def _fetch(self, shard: int, *, is_needed: bool) -> None:
        try:
            path = self._locate(shard)
            if isinstance(path, Entry):
                assert self._cache
                path = self._cache.fetch(path, is_needed=is_needed)
            if path is None:
                return
            reader = self._open_shard(shard, path)
        except Exception as error:
            with self._condition:
                if is_needed:  # An upcoming shard gets another attempt when it is needed.
                    self._errors[shard] = error
            return
        with self._condition:
            if not self._is_evicted(shard):
                self._readers[shard] = reader

    def _report_progress(self, requested_shards: set[int]) -> None:
        needed = requested_shards.union(self._held_until)
        ready_count = len(needed & self._readers.keys())
        message = f"fetching the next shards of {self._name}: {ready_count:,} of {len(needed):,}"
        terminal.print_line(terminal.printable(message), sys.stderr)
