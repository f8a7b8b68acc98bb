"""Chooses the rows of each batch of a streamed split, and has their shards fetched in time."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data.parallel.read_ahead import count_steps_ahead
from jaxdist.data.shard_order import ShardOrder
from jaxdist.data.tfds_reading.streamed_records import StreamedRecords
from jaxdist.utils.process_pool import count_cores

# With several processes, each evaluates only some batches in a row.
TEST_BATCHES_AHEAD = 3


class StreamedBatches:
    """The training batches of a split, in the order of `ShardOrder`, whose arguments it takes."""

    def __init__(
        self,
        records: StreamedRecords,
        *,
        workers: int,
        batch_size: int,
        seed: int,
        open_shards: int | None,
    ) -> None:
        self.records = records
        self.order = ShardOrder(
            records.sizes,
            workers=workers,
            batch_size=batch_size,
            seed=seed,
            open_shards=open_shards,
        )
        self._processes = count_cores()

    def begin(self, step: int, *, workers: Sequence[int], places: Sequence[int]) -> np.ndarray:
        """Returns the rows of some places of some workers, flattened, and starts to fetch their shards."""
        slots = self.order.find_slots(step, workers=workers, examples=places)
        rows = self.order.find_rows(slots).ravel()
        # Every start of a run reads step 0, also if it then resumes elsewhere.
        upcoming = self.order.list_upcoming(slots) if step else ()
        later_batches = count_steps_ahead(len(rows), self._processes)
        self.records.begin_batch(rows, upcoming=upcoming, later_batches=later_batches)
        return rows

    def list_neighbors(self, step: int, *, worker: int, place: int) -> range:
        """The rows of the shard that has the example of a place, and so is at hand."""
        rows = self.order.find_rows(self.order.find_slots(step, workers=[worker], examples=[place]))
        return self.records.get_rows(self.records.find_shards(rows.ravel()).item())

    def list_first_shards(self) -> list[int]:
        """The shards of the first batch."""
        rows = self.order.find_rows(self.order.find_slots(0))
        return np.unique(self.records.find_shards(rows.ravel())).tolist()


def begin_test_batch(records: StreamedRecords, number: int, batch_size: int) -> np.ndarray:
    """Returns the rows of a batch of a pass in order, and starts to fetch their shards and the next ones."""
    start = number * batch_size
    rows = np.arange(start, min(start + batch_size, len(records)))
    # Every start of a run reads batch 0.
    batches_ahead = TEST_BATCHES_AHEAD if number else 0
    last_row = min(rows[-1] + batches_ahead * batch_size, len(records) - 1)
    first_shard, last_shard = records.find_shards(np.array([rows[-1], last_row])).tolist()
    records.begin_batch(
        rows,
        upcoming=range(first_shard, last_shard + 1),
        later_batches=count_steps_ahead(batch_size, count_cores()),
    )
    return rows
