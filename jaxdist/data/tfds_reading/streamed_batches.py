"""Chooses the rows of each batch of a streamed split, and has their shards fetched in time."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data.parallel.read_ahead import count_steps_ahead
from jaxdist.data.shard_order import ShardOrder
from jaxdist.data.tfds_reading.streamed_records import StreamedRecords
from jaxdist.utils.host_cores import count_own_cores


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
        self._processes = count_own_cores()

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


def begin_test_batch(
    records: StreamedRecords, rows: np.ndarray, *, upcoming_rows: np.ndarray
) -> None:
    """Starts to fetch the shards of a batch of an evaluation, and then those of the rows that follow it."""
    # Every start of a run reads the first batch.
    upcoming = np.unique(records.find_shards(upcoming_rows)).tolist() if rows[0] else []
    later_batches = count_steps_ahead(len(rows), count_own_cores())
    records.begin_batch(rows, upcoming=upcoming, later_batches=later_batches)
