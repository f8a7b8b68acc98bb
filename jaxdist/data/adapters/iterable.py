"""Streams from iterables: Hugging Face data sets, functions of the epoch, lists, generators."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from jaxdist.data.adapters.reading import Reader, epochs
from jaxdist.data.adapters.source_stream import SourceStream, list_sources
from jaxdist.errors import Refused

NAME = "jd.data.from_iterable"


def from_iterable(source: Any, *, workers: int | None = None, batch_axes: Any = 0) -> SourceStream:
    """A stream from an iterable: its t-th element is the batch of step t.

    How a run resumes at a later step depends on the source:

    - A function `lambda epoch: iterable` is called for each epoch, without end. It is read again from epoch 0
      up to the step, so seed its shuffle with the epoch.
    - A list, a Hugging Face data set or any other iterable is iterated again up to the step, with `skip` if
      it has that method.
    - An iterator with `state_dict` and `load_state_dict` is restored to an earlier state of this process, or
      read up to the step.
    - Any other iterator is read up to the step. If it is past that step, it continues where it is.

    A source that cannot repeat its batches continues with fresh ones, and a warning says so.

    Shuffle a Hugging Face data set with a seed: without one, each process draws another order, which cannot
    be detected. Its `state_dict` is not used, because it loses the content of the shuffle buffer. Its `skip`
    is not used after `set_epoch`, because `skip` forgets the epoch.

    One source gives global batches. For a trainer with `workers=N`, give the same argument here, and worker i
    gets the i-th slice of each batch. Or pass a list with one source per worker, such as
    `dataset.shard(workers, i)`.

    Args:
      source: an iterable of batches, pytrees with leaves `[rows, ...]`, or a list of such iterables. For a
        Hugging Face data set write `.with_format("numpy").batch(rows, drop_last_batch=True)`.
      workers: how many workers share one source, for batches `[workers, examples, ...]`.
      batch_axes: the axis of the examples in each array, such as 1 for time-major ones. Give the same value
        to `jd.Execution`.

    Returns:
      A stream.

    Raises:
      Refused: the source is not iterable. Later, `batch(step)` rejects a source that ends,
        leaves that are not arrays, and dtypes that change.

    Example:
      >>> import numpy as np
      >>> def epoch_of_batches(epoch):
      ...     return np.random.default_rng((0, epoch)).permutation(12).reshape(3, 4)
      >>> stream = from_iterable(epoch_of_batches)
      >>> sorted(int(x) for step in range(3, 6) for x in stream.batch(step).ravel())
      [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
    """
    if workers is None and isinstance(source, list | tuple) and any(map(_is_batch, source)):
        return SourceStream(
            [_reader(source)], parts=1, is_global=True, name=NAME, batch_axes=batch_axes
        )
    sources = list_sources(source, workers, name=NAME)
    reads = [_reader(each) for each in sources.each]
    return SourceStream(
        reads, parts=sources.parts, is_global=sources.is_global, name=NAME, batch_axes=batch_axes
    )


def _is_batch(element: Any) -> bool:
    """Whether an element of a list is a batch, and not the source of a worker."""
    is_tuple_of_arrays = isinstance(element, tuple) and all(hasattr(x, "dtype") for x in element)
    if hasattr(element, "dtype") or is_tuple_of_arrays:
        raise Refused(
            f"{NAME}: a list of {type(element).__name__}s may hold batches, or the sources of workers; for "
            "batches write from_iterable(lambda epoch: batches), and for sources make each of them a list"
        )
    return isinstance(element, Mapping)


def _reader(source: Any) -> Reader:
    """The reader of a source."""
    has = partial(hasattr, source)
    if not has("__iter__") and has("__call__"):
        return Reader(lambda: epochs(source, name=NAME), name=NAME)
    if not has("__iter__"):
        raise Refused(
            f"{NAME}: the source is a {type(source).__name__}: expected an iterable of batches, or a "
            "function of the epoch that returns one; write from_iterable(lambda epoch: batches(epoch))"
        )
    if not has("__next__"):
        return Reader(lambda: iter(source), name=NAME, open_at=partial(_skipped, source))
    if has("state_dict") and has("load_state_dict"):
        return Reader(
            lambda: iter(source),
            name=NAME,
            get_state=lambda iterator: source.state_dict(),
            set_state=lambda iterator, state: source.load_state_dict(state),
        )
    return Reader(
        lambda: iter(source),
        name=NAME,
        refusal=f"a {type(source).__name__} can be read only once; write from_iterable(lambda epoch: "
        "batches(epoch)), a function that creates the iterator for each epoch",
    )


def _skipped(source: Any, step: int) -> Iterator[Any] | None:
    """An iterator over the source from a step on; None if it cannot skip there."""
    # `skip` of Hugging Face returns a data set at epoch 0, whatever epoch was set.
    if not hasattr(source, "skip") or getattr(source, "epoch", 0) != 0:
        return None
    return iter(source.skip(step))
