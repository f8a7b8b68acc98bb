"""An order of examples in which each part of the batch reads a few shards at a time."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data.permutation import permuted
from jaxdist.data.randomness import generator
from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_count, check_seed

OPEN_SHARDS = 64
LEAST_LANES_PER_WORKER = 4
# Two lanes share the shard in which one of them ends, so a lane should have several shards of its own.
LEAST_SHARDS_PER_LANE = 4
FIRST_BATCH_SHARDS = 4
LEAST_STEPS_AHEAD = 4


class Slots(NamedTuple):
    """Places in the batches: for each its group, and its position in the endless sequence of that group."""

    groups: np.ndarray
    positions: np.ndarray


class _Epoch(NamedTuple):
    """The examples of an epoch in one line, which consists of segments of shards.

    Attributes:
      shards: the shard of each segment.
      ends: where each segment ends in the line.
      stops: where each segment ends in its shuffled shard.
      lane_bounds: where the piece of each lane begins in the line, and where the last one ends.
    """

    shards: np.ndarray
    ends: np.ndarray
    stops: np.ndarray
    lane_bounds: np.ndarray


def count_open_shards(shards: int, workers: int, *, most: int = OPEN_SHARDS) -> int:
    """The default number of shards that all workers together read at a time.

    >>> count_open_shards(1024, 8), count_open_shards(100, 1), count_open_shards(1024, 64)
    (64, 25, 256)
    """
    return max(LEAST_LANES_PER_WORKER * workers, min(most, shards // LEAST_SHARDS_PER_LANE))


class ShardOrder:
    """Says which example each place of each batch has, as a function of the seed and the step.

    In each epoch the shards are shuffled, and so are the examples of each shard. The resulting line is cut
    into one piece for each lane, so a lane reads one shard at a time. The batch of a worker is divided into
    groups of neighboring places, and each group takes turns among its own lanes. A process that loads some
    workers, or a slice of their examples, therefore needs only the shards of their lanes.

    The first batch comes from a few shards instead, because every process reads it at every start of a run.

    Args:
      sizes: the number of examples in each shard. Rows number the examples of all shards in this order.
      workers: the number of workers.
      batch_size: examples per worker and step.
      seed: the seed of the order.
      open_shards: the most lanes of all workers together; each has at least one. None means
        `count_open_shards`.
      counters: select one of several independent orders with the same seed.

    Example:
      >>> order = ShardOrder([3, 4, 5], workers=2, batch_size=2, seed=0)
      >>> rows = [order.find_rows(order.find_slots(step)) for step in range(3)]
      >>> np.sort(rows, axis=None).tolist() == list(range(12))
      True
    """

    def __init__(
        self,
        sizes: Sequence[int] | np.ndarray,
        *,
        workers: int,
        batch_size: int,
        seed: int,
        open_shards: int | None = None,
        counters: Sequence[int] = (),
    ) -> None:
        self.workers = check_count("workers", workers)
        self.batch_size = check_count("batch_size", batch_size)
        self._seed = (check_seed(seed), *counters)
        limits.check(limits.BATCH, self.workers * self.batch_size, "the batch of all workers")
        self._sizes = np.asarray(sizes, np.int64)
        self._first_rows = np.cumsum(self._sizes) - self._sizes
        self.size = int(self._sizes.sum())

        if open_shards is None:
            open_shards = count_open_shards(len(sizes), self.workers)
        most_lanes = max(1, check_count("open_shards", open_shards) // self.workers)
        candidates = range(min(most_lanes, self.batch_size), 0, -1)
        groups_per_worker = next(count for count in candidates if self.batch_size % count == 0)
        self.group_size = self.batch_size // groups_per_worker
        self._groups = self.workers * groups_per_worker
        self._lanes_per_group = most_lanes // groups_per_worker
        self.lanes = self._groups * self._lanes_per_group

        batch = self.workers * self.batch_size
        self._first_batch = batch if batch <= self.size else 0
        self._get_epoch = lru_cache(3)(self._lay_out_epoch)
        self._get_shuffle = lru_cache(2 * self.lanes)(self._shuffle_shard)

    def find_slots(
        self,
        step: int,
        *,
        workers: Sequence[int] | None = None,
        examples: slice | Sequence[int] | None = None,
    ) -> Slots:
        """The slots of a batch, [workers, examples]; see `jd.data.Stream.batch`."""
        if step < 0:
            raise Refused(f"batch({step}): expected a step of at least 0; write stream.batch(0)")
        chosen = np.arange(self.workers) if workers is None else np.asarray(workers, np.int64)
        places = np.arange(self.batch_size)[slice(None) if examples is None else examples]
        groups, offsets = np.divmod(chosen[:, None] * self.batch_size + places, self.group_size)
        return Slots(groups, step * self.group_size + offsets)

    def find_rows(self, slots: Slots) -> np.ndarray:
        """The row of each slot."""
        indices = (slots.positions * self._groups + slots.groups).ravel()
        epochs, shards, places, _ = self._locate(indices)
        shuffled = [
            self._get_shuffle(epoch, shard)[place]
            for epoch, shard, place in zip(
                epochs.tolist(), shards.tolist(), places.tolist(), strict=True
            )
        ]
        rows = self._first_rows[shards] + np.array(shuffled, np.int64)
        return rows.reshape(slots.groups.shape)

    def list_upcoming(self, slots: Slots) -> list[int]:
        """The shards that the groups of some slots will read next, about two a lane, the earliest first."""
        groups, firsts = np.unique(slots.groups, return_index=True)
        positions = slots.positions.ravel()[firsts, None] + np.arange(self._lanes_per_group)
        indices = (positions * self._groups + groups[:, None]).ravel()
        one_shard_each = self.lanes * self.size // len(self._sizes)
        ends = indices + max(one_shard_each, LEAST_STEPS_AHEAD * self.workers * self.batch_size)

        first_uses: list[tuple[int, int]] = []
        while len(indices):
            _, shards, _, remaining = self._locate(indices)
            first_uses += zip(indices.tolist(), shards.tolist(), strict=True)
            indices = indices + remaining * self.lanes
            is_soon = indices <= ends
            indices = indices[is_soon]
            ends = ends[is_soon]
        return list(dict.fromkeys(shard for _, shard in sorted(first_uses)))

    def _locate(self, indices: np.ndarray) -> np.ndarray:
        """Locates indices into the sequence of all examples, in which the lanes take turns.

        Returns:
          For each index its epoch, its shard, its place in the shuffled shard, and the number of examples
          that its lane still takes from that shard.
        """
        located = np.empty((4, len(indices)), np.int64)
        epochs = indices // self.size
        for epoch in np.unique(epochs).tolist():
            located[:, epochs == epoch] = self._locate_in_epoch(indices[epochs == epoch], epoch)
        return located

    def _locate_in_epoch(self, indices: np.ndarray, epoch: int) -> list[np.ndarray]:
        line = self._get_epoch(epoch)
        turns, groups = np.divmod(indices % self.lanes, self._groups)
        lanes = groups * self._lanes_per_group + turns
        offsets = line.lane_bounds[lanes] + (indices - self._find_start(epoch)) // self.lanes
        is_first = indices < self._first_batch
        if is_first.any():
            # A run compares its first batch, and so notices another number of lanes.
            counters = (*self._seed, 0, self.lanes, 1)
            offsets[is_first] = permuted(indices[is_first], self._first_batch, *counters)

        segments = line.ends.searchsorted(offsets, side="right")
        in_segment = line.ends[segments] - offsets
        remaining = np.minimum(in_segment, line.lane_bounds[lanes + 1] - offsets)
        remaining[is_first] = 1
        places = line.stops[segments] - in_segment
        return [np.full(len(indices), epoch), line.shards[segments], places, remaining]

    def _find_start(self, epoch: int) -> int:
        """The first index of an epoch that belongs to a lane."""
        return max(epoch * self.size, self._first_batch)

    def _lay_out_epoch(self, epoch: int) -> _Epoch:
        shards = generator(*self._seed, epoch, 0, 2).permutation(len(self._sizes))
        stops = self._sizes[shards]
        reserved = 0 if epoch else self._first_batch
        heads = _divide_among_first(reserved, stops)
        lengths = np.concatenate([heads, stops[: len(heads)] - heads, stops[len(heads) :]])

        residues = np.arange(self.lanes).reshape(self._lanes_per_group, self._groups).T.ravel()
        before_start = (self._find_start(epoch) - 1 - residues) // self.lanes
        before_end = ((epoch + 1) * self.size - 1 - residues) // self.lanes
        return _Epoch(
            shards=np.concatenate([shards[: len(heads)], shards]),
            ends=np.cumsum(lengths),
            stops=np.concatenate([heads, stops]),
            lane_bounds=np.cumsum(np.append(reserved, before_end - before_start)),
        )

    def _shuffle_shard(self, epoch: int, shard: int) -> np.ndarray:
        return generator(*self._seed, epoch, shard, 3).permutation(self._sizes[shard])


def _divide_among_first(count: int, sizes: np.ndarray) -> np.ndarray:
    """How many of `count` examples each of the first few shards gives.

    >>> _divide_among_first(10, np.array([10, 20, 10, 10, 10])).tolist()
    [2, 4, 2, 2]
    """
    ends = np.cumsum(sizes)
    ends = ends[: max(FIRST_BATCH_SHARDS, ends.searchsorted(count) + 1)]
    return np.diff(ends * count // ends[-1], prepend=0)
