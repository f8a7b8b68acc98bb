"""Reads the batches of an evaluation, as they are or in microbatches of the training step's size."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import jax
import numpy as np

from jaxdist.data.batches import convert_tensors
from jaxdist.data.parallel.selectable_batches import Select, SelectableBatches
from jaxdist.errors import Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.equal_values import digest
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.evaluation import batched
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import is_count


class BatchReader:
    """Reads the batches of an evaluation once, as arrays.

    A sequence that is no list or tuple may load a batch only when it is indexed. Of such a sequence, and of
    `SelectableBatches`, a process loads the batches that it needs, and no others.

    Attributes:
      count: the number of batches so far, with those that were not loaded.
      digests: those of the batches that every process has loaded, if they were asked for.
    """

    def __init__(self, evaluation: Evaluation, *, with_digests: bool = False) -> None:
        self.count = 0
        self.digests: list[str] = []
        self._evaluation = evaluation
        self._with_digests = with_digests

    def read(self, is_needed: Callable[[int], bool]) -> Iterator[tuple[int, PyTree]]:
        """Yields the number and the arrays of each batch that is needed."""
        source = self._evaluation.batches()
        if isinstance(source, SelectableBatches) and jax.process_count() > 1:
            return self._read_share(source.count, source.select, is_needed)
        if isinstance(source, Sequence) and not isinstance(source, list | tuple):
            return self._read_share(len(source), partial(_index_batches, source), is_needed)
        return self._read_all(source, is_needed)

    def _read_all(
        self, source: Iterable[PyTree], is_needed: Callable[[int], bool]
    ) -> Iterator[tuple[int, PyTree]]:
        for number, batch in enumerate(map(convert_tensors, source)):
            self.count = number + 1
            self._add_digest(batch)
            if is_needed(number):
                yield number, batch

    def _read_share(
        self, count: int, select: Select, is_needed: Callable[[int], bool]
    ) -> Iterator[tuple[int, PyTree]]:
        self.count = count
        first_number, batch = next(select(range(count)), (None, None))
        if first_number is None:
            return
        # The passes plan with batch 0, and only then know which of the others this process needs.
        self._add_digest(batch)
        yield 0, batch
        yield from select(list(filter(is_needed, range(first_number + 1, count))))

    def _add_digest(self, batch: PyTree) -> None:
        if self._with_digests:
            self.digests.append(digest(batch))


def _index_batches(
    source: Sequence[PyTree], numbers: Sequence[int]
) -> Iterator[tuple[int, PyTree]]:
    return ((number, convert_tensors(source[number])) for number in numbers)


def in_microbatches(evaluation: Evaluation, trainer: Trainer) -> Evaluation:
    """The evaluation with the batches that a run measures; see `Evaluation.training_batch_size`."""
    if (examples := evaluation.training_batch_size) is None:
        return evaluation
    if not is_count(examples):
        raise Refused(
            f"training_batch_size={examples!r} of an evaluation: expected one or more examples; write the "
            "batch size of the stream"
        )
    size = -(-int(examples) // trainer.spec.execution.accumulate)
    batches = partial(_regrouped, evaluation.batches, size, axis=int(evaluation.per_worker))
    return evaluation._replace(batches=batches)


def _regrouped(
    batches: Callable[[], Iterable[PyTree]], size: int, *, axis: int
) -> Iterator[PyTree]:
    """The same examples in batches of another size.

    >>> [x.tolist() for x in _regrouped(batched(np.arange(8), 2), 3, axis=0)]
    [[0, 1, 2], [3, 4, 5], [6, 7]]
    """
    left: list[PyTree] = []
    for batch in map(convert_tensors, batches()):
        joined = jax.tree.map(lambda *x: np.concatenate(x, axis), *left, batch)
        *full, last = batched(joined, size, axis=axis)()
        yield from full
        left = [last]
    yield from left
