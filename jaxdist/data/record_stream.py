"""A stream of records that are read when a batch needs them, from which DP-SGD can sample single ones."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import jax
import numpy as np

from jaxdist.data import split
from jaxdist.data.randomness import generator
from jaxdist.data.served_batches import notes_batches
from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import check_count


@dataclass(frozen=True, eq=False)
class RecordStream:
    """Batches of records, such as chats, images, or the rows of persons.

    Attributes:
      order: has the shards and the batch size.
      read: `read(indices, generator)` returns leaves `[records, ...]`. Each example depends only on its own
        record, and on random numbers from the generator.

    Example:
      >>> order = shard_records(6, workers=2, sites=1, batch_size=3, seed=0)
      >>> stream = RecordStream(order, lambda indices, generator: 10 * indices)
      >>> sorted(stream.batch(0).ravel().tolist())
      [0, 10, 20, 30, 40, 50]
    """

    order: Stream
    read: Callable[[np.ndarray, np.random.Generator], PyTree]

    @property
    def workers(self) -> int:
        """The number of workers."""
        return self.order.workers

    @property
    def batch_size(self) -> int:
        """The records of a worker in a step."""
        return self.order.batch_size

    @notes_batches
    def batch(self, step: int, *, workers: Sequence[int] | None = None) -> PyTree:
        """The batch of one step, leaves `[workers, batch_size, ...]`; see `jd.data.Stream.batch`."""
        chosen = range(self.workers) if workers is None else workers
        (indices,) = self.order.indices(step, 1, workers=chosen)
        # The order is seeded with two counters, so three give independent numbers.
        batches = [
            self.read(records, generator(self.order.seed, step, worker, 0))
            for worker, records in zip(chosen, indices, strict=True)
        ]
        return jax.tree.map(lambda *leaves: np.stack(leaves), *batches)


def as_records(stream: Stream | RecordStream) -> RecordStream:
    """Lets each example of a stream in memory be a record."""
    if isinstance(stream, RecordStream):
        return stream
    return RecordStream(
        stream, lambda indices, _: jax.tree.map(lambda x: x[indices], stream.examples)
    )


def shard_records(count: int, *, workers: int, sites: int, batch_size: int, seed: int) -> Stream:
    """Splits the records of a site over its workers at random. They also stand in for the other sites'."""
    shards = split.iid(count, count_site_workers(workers, sites), seed=seed)
    return Stream(
        np.arange(count), list(shards) * sites, batch_size=batch_size, seed=seed, is_iid=True
    )


def count_site_workers(workers: int, sites: int) -> int:
    """The workers of one site, given those of all sites."""
    if check_count("workers", workers) % check_count("sites", sites):
        raise Refused(
            f"workers={workers} cannot be divided evenly among {sites} sites; write "
            f"workers={-(-workers // sites) * sites}"
        )
    return workers // sites
