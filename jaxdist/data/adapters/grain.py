"""Streams from Grain: by index for a MapDataset, otherwise by the state of the iterator."""

from collections.abc import Sequence
from typing import Any

from jaxdist.data.adapters.loader_checks import lacks_parts
from jaxdist.data.adapters.reading import Reader
from jaxdist.data.adapters.source_stream import Indexed, Read, SourceStream, list_sources
from jaxdist.errors import Refused
from jaxdist.utils import compat

NAME = "jd.data.from_grain"


def from_grain(source: Any, *, workers: int | None = None) -> SourceStream:
    """A stream from a Grain data set: element t of the data set is the batch of step t.

    A `grain.MapDataset` is indexed, so resuming at any step is free. A `grain.IterDataset` or
    `grain.DataLoader` is read in order. A run stores the state of its iterator with every checkpoint, and
    resumes from there. In your own loop, save `stream.get_state(step)` and pass it to `stream.set_state`.

    One data set gives global batches. For a trainer with `workers=N`, give the same argument here, and worker
    i gets the i-th slice of each batch. Or pass a list with one data set per worker: `dataset[i::workers]`
    gives an even split, and `jd.data.split` the indices of an uneven one.

    Args:
      source: a data set whose elements are batches with leaves `[rows, ...]`, or a list of such data sets.
      workers: how many workers share one data set, for batches `[workers, examples, ...]`.

    Returns:
      A stream. Write `.repeat()` before `.batch(rows)`, so that batches continue across epochs, and
      `.shuffle(seed=...)` before `.repeat()` for a new order in every epoch.

    Raises:
      Refused: the source is not a Grain data set. Later, `batch(step)` rejects a data set that ends, and
        batches whose dtypes change.

    Example:
      >>> import grain
      >>> numbers = grain.MapDataset.source(range(12)).shuffle(seed=0).repeat().batch(4)
      >>> stream = from_grain(numbers)
      >>> stream.batch(0).shape
      (4,)
      >>> sorted(int(x) for step in range(3) for x in stream.batch(step).ravel())
      [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
    """
    sources = list_sources(source, workers, name=NAME)
    reads = [_read(each) for each in sources.each]
    _check_shards(sources.each)
    return SourceStream(reads, parts=sources.parts, is_global=sources.is_global, name=NAME)


def _check_shards(datasets: Sequence[Any]) -> None:
    """Rejects DataLoaders that have `ShardOptions`, but not one for each shard."""
    import grain

    if not all(isinstance(x, grain.DataLoader) for x in datasets):
        return
    if (get_options := compat.grain_shard_options()) is None:
        return
    options = [*map(get_options, datasets)]
    indices = {x.shard_index for x in options}
    if lacks_parts(indices, options[0].shard_count):
        raise Refused(
            f"{NAME}: the ShardOptions give this run only {len(indices)} of {options[0].shard_count} shards "
            "of the data; write grain.sharding.NoSharding(), or pass a list with one loader for each shard "
            "and no workers=; to train on one part, give the loader a source that has only this part"
        )


def _read(dataset: Any) -> Read:
    """The function step -> batch for a data set."""
    import grain  # importing it takes a second
    from absl import flags

    # Grain reads flags when it starts processes, and Abseil raises an error where no program has parsed them.
    if not flags.FLAGS.is_parsed():
        flags.FLAGS.mark_as_parsed()
    if isinstance(dataset, grain.MapDataset):
        return _by_index(dataset)
    if isinstance(dataset, grain.IterDataset | grain.DataLoader):
        return Reader(
            dataset.__iter__,
            name=NAME,
            get_state=lambda iterator: iterator.get_state(),
            set_state=lambda iterator, state: iterator.set_state(state),
            is_stored=True,
        )
    raise Refused(
        f"{NAME}: the source is a {type(dataset).__name__}: expected a grain.MapDataset, IterDataset or "
        "DataLoader; write grain.MapDataset.source(examples).shuffle(seed=0).repeat().batch(256), or "
        "jd.data.from_iterable(source) for other iterables"
    )


def _by_index(dataset: Any) -> Read:
    """Reads the batch of a step by index."""
    batches = len(dataset)

    def check(step: int) -> None:
        # A MapDataset accepts indices beyond its end: it starts again, after a shorter batch.
        if step >= batches:
            raise Refused(
                f"{NAME}: the data set has {batches} batches, and step {step} was requested: expected an "
                "infinite data set; write .repeat() before .batch(...), or fewer steps"
            )

    def read(step: int) -> Any:
        check(step)
        return dataset[step]

    if not _stacks_rows(dataset):
        return read
    (examples,), (rows, stack) = dataset.parents, compat.grain_batching()(dataset)

    def indices(step: int) -> range:
        check(step)
        return range(step * rows, min((step + 1) * rows, len(examples)))

    return Indexed(indices, lambda chosen: stack([examples[i] for i in chosen]))


def _stacks_rows(dataset: Any) -> bool:
    """Whether the last transformation is `.batch(rows)`, with no function that may see the whole batch."""
    import grain

    plain = grain.MapDataset.source([0]).batch(1)
    if type(dataset) is not type(plain) or (batching := compat.grain_batching()) is None:
        return False
    return batching(dataset)[1] is batching(plain)[1]
