"""The stream of `jd.data.tfds.stream`, whose examples are read, decoded and mapped in other processes."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from jaxdist.data.parallel.mapping import SEED_TAG, Job, MapExample, Mapper
from jaxdist.data.served_batches import notes_batches
from jaxdist.data.tfds_reading.selection import Selection
from jaxdist.data.tfds_reading.streamed_batches import StreamedBatches
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree

# What a process gets in place of an example. Messages show the start of it.
REFERENCE = np.dtype([("description", object), ("location", object)])


class ExampleStream:
    """Batches of what a function returns for the examples of a streamed data source.

    Attributes:
      workers: the number of workers.
      batch_size: examples per worker and step.
      epoch_steps: the steps in which each example comes once.
      file_versions: those of the shards, which a run compares when it resumes.
    """

    is_streaming = True
    _returns_new_arrays = True

    def __init__(
        self, source: Any, batches: StreamedBatches, function: MapExample, *, seed: int
    ) -> None:
        if not callable(function):
            raise Refused(
                f"function={function!r:.80}: expected a function; write lambda example, rng: ..."
            )
        self.workers = batches.order.workers
        self.batch_size = batches.order.batch_size
        self.epoch_steps = len(source) / (self.workers * self.batch_size)
        self.file_versions = batches.records.file_versions
        self._batches = batches
        self._seed = seed
        features = source.dataset_info.features
        self._mapper = Mapper(partial(_read_and_map, features, source.decoders, function))

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> PyTree:
        """The batch of one step; see `jd.data.Stream.batch`."""
        chosen = tuple(range(self.workers) if workers is None else workers)
        places = range(self.batch_size)[examples or slice(None)]
        locate = partial(self._locate, workers=chosen, places=places)
        batch = self._mapper.load(step, locate, selection=(chosen, places))
        return jax.tree.map(lambda x: x.reshape(len(chosen), len(places), *x.shape[1:]), batch)

    def _locate(self, step: int, *, workers: Sequence[int], places: range) -> Job:
        rows = self._batches.begin(step, workers=workers, places=places)
        selection = self._batches.records.take(rows)
        references = [(selection.describe(i), x) for i, x in enumerate(selection.locations)]
        seeds = [(self._seed, step, int(w), place, SEED_TAG) for w in workers for place in places]
        return Job(np.array(references, REFERENCE), seeds)


def _read_and_map(
    features: Any, decoders: Any, function: MapExample, reference: Any, rng: np.random.Generator
) -> PyTree:
    (record,) = Selection([reference["location"]])
    return function(features.deserialize_example_np(record, decoders=decoders), rng)
