"""Batches of rows of tokens from a mixture of sources, without an index of the rows in memory."""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data.permutation import permuted
from jaxdist.data.record_stream import count_site_workers
from jaxdist.data.served_batches import notes_batches
from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_count, check_seed

Arrays = dict[str, np.ndarray]


class Rows(NamedTuple):
    """Rows of tokens on disk.

    Attributes:
      size: the number of rows.
      read: `read(indices)` -> `tokens`, [rows, context + 1]; for chats also `segments` and the boolean
        `weight`, both [rows, context]. Pairs have the arrays of `DPO`.
      counted: for each row, how many of its tokens count for the loss. None means all.
      digest: `digest()` -> a hash of the data, which does not depend on the names of their files.
    """

    size: int
    read: Callable[[np.ndarray], Arrays]
    counted: np.ndarray | None = None
    digest: Callable[[], str] = str


def digest_of(arrays: Iterable[np.ndarray]) -> str:
    """A hash of the bytes of some arrays."""
    digest = hashlib.sha256()
    for x in arrays:
        digest.update(np.ascontiguousarray(x).data)
    return digest.hexdigest()


@dataclass(frozen=True, eq=False, kw_only=True)
class RowStream:
    """The workers take consecutive rows of one endless sequence, which is computed from the step.

    The sequence takes from each source in proportion to its weight, and visits the rows of a source in a new
    random order in each of its epochs. The rows of a step depend only on `workers * batch_size`, not on how
    they are divided among the workers.

    Attributes:
      sources: the rows.
      weights: a positive number for each source.
      workers: the number of workers of all sites.
      batch_size: rows per worker and step.
      seed: the seed of the order of the rows.
      sites: the workers form this many groups, each of which has a sequence of its own over all rows.

    Example:
      >>> rows = Rows(6, lambda indices: {"tokens": indices[:, None]})
      >>> stream = RowStream(sources=[rows], weights=[1], workers=3, batch_size=2, seed=0)
      >>> sorted(stream.batch(10**9)["tokens"].ravel().tolist())
      [0, 1, 2, 3, 4, 5]
    """

    sources: Sequence[Rows]
    weights: Sequence[float]
    workers: int
    batch_size: int
    seed: int
    sites: int = 1

    def __post_init__(self) -> None:
        for name in ("workers", "batch_size", "sites"):
            check_count(name, getattr(self, name))
        check_seed(self.seed)
        limits.check(limits.BATCH, self.workers * self.batch_size, "the batch of all workers")
        count_site_workers(self.workers, self.sites)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> Arrays:
        """The batch of one step, leaves [workers, batch_size, ...]; see `jd.data.Stream.batch`."""
        if step < 0:
            raise Refused(f"batch({step}): expected a step of at least 0; write stream.batch(0)")
        chosen = np.arange(self.workers) if workers is None else np.asarray(workers)
        sites, places = np.divmod(chosen, self.workers // self.sites)
        slots = (
            places[:, None] * self.batch_size + np.arange(self.batch_size)[examples or slice(None)]
        )
        sources, rows, scales = np.zeros_like(slots), np.zeros_like(slots), np.ones(len(slots))
        for site in np.unique(sites).tolist():
            mine = sites == site
            sources[mine], rows[mine] = self._located(step, site, slots[mine])
            scales[mine] = self._scale(step, site)
        batch: Arrays = {}
        for number in np.unique(sources).tolist():
            for name, x in self.sources[number].read(rows[sources == number]).items():
                shape = (*slots.shape, *x.shape[1:])
                batch.setdefault(name, np.empty(shape, x.dtype))[sources == number] = x
        if "weight" in batch:
            scales *= batch["weight"].shape[-1]
            batch["weight"] = batch["weight"] * scales.astype(np.float32)[:, None, None]
        return batch

    def digest(self) -> str:
        """A hash of the data of all sources."""
        return " ".join(source.digest() for source in self.sources)

    @property
    def epoch_steps(self) -> list[float]:
        """The steps in which a site sees each source once."""
        rows = [self._slots * weight / sum(self.weights) for weight in self.weights]
        return [x.size / taken for x, taken in zip(self.sources, rows, strict=True)]

    @property
    def _slots(self) -> int:
        """The number of rows that a site takes in a step."""
        return self.workers // self.sites * self.batch_size

    def _scale(self, step: int, site: int) -> float:
        """One over the mean number of counted tokens in a row of this step; reads none of the tokens."""
        counts = [source.counted for source in self.sources if source.counted is not None]
        if not counts:
            return 1.0
        sources, rows = self._located(step, site, np.arange(self._slots))
        return self._slots / sum(int(x[rows[sources == i]].sum()) for i, x in enumerate(counts))

    def _located(self, step: int, site: int, slots: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """The source and the row for some positions in the batch of a site."""
        if (
            len(self.sources) > 1
        ):  # the sources alternate, and a worker must not always get the same
            slots = permuted(slots, self._slots, self.seed, site, len(self.sources), step)
        sources, positions = interleaved(step * self._slots + slots, self.weights)
        rows = np.empty_like(positions)
        for number in np.unique(sources).tolist():
            size = self.sources[number].size
            epochs, places = np.divmod(positions, size)
            for epoch in np.unique(epochs[sources == number]).tolist():
                taken = (sources == number) & (epochs == epoch)
                rows[taken] = permuted(places[taken], size, self.seed, site, number, epoch)
        return sources, rows


def interleaved(places: np.ndarray, weights: Sequence[float]) -> tuple[np.ndarray, np.ndarray]:
    """Maps positions in an evenly interleaved mixture of sequences to a sequence and a position in it.

    Of the first n places, the first sequence gets the integer part of n times its share. The other sequences
    divide the remaining places in the same way.

    >>> [x.tolist() for x in interleaved(np.arange(8), [1, 3])]
    [[1, 1, 1, 0, 1, 1, 1, 0], [0, 1, 2, 0, 3, 4, 5, 1]]
    """
    before = count_interleaved(places, weights)
    sources = (count_interleaved(places + 1, weights) - before).argmax(axis=0)
    return sources, np.take_along_axis(before, sources[None], axis=0)[0]


def count_interleaved(places: np.ndarray, weights: Sequence[float]) -> np.ndarray:
    """How many entries of each sequence come before some places of `interleaved`: [sequences, ...]."""
    counts = []
    remaining = places.astype(np.int64)
    for number, weight in enumerate(weights[:-1]):
        share = weight / sum(weights[number:])
        counts.append(np.floor(remaining * share).astype(np.int64))
        remaining = remaining - counts[-1]
    return np.stack([*counts, remaining])
