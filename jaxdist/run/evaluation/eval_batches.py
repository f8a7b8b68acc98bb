"""Regroups the examples of an evaluation into microbatches of the training step's size."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial

import jax
import numpy as np

from jaxdist.data.batches import convert_tensors
from jaxdist.errors import Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.evaluation import batched
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import is_count


def in_microbatches(evaluation: Evaluation, trainer: Trainer) -> Evaluation:
    """The evaluation with the batches that a run measures; see `Evaluation.training_batch_size`."""
    evaluation = evaluation._replace(batches=partial(_read_arrays, evaluation.batches))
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


def _read_arrays(batches: Callable[[], Iterable[PyTree]]) -> Iterator[PyTree]:
    yield from map(convert_tensors, batches())


def _regrouped(
    batches: Callable[[], Iterable[PyTree]], size: int, *, axis: int
) -> Iterator[PyTree]:
    """The same examples in batches of another size.

    >>> [x.tolist() for x in _regrouped(batched(np.arange(8), 2), 3, axis=0)]
    [[0, 1, 2], [3, 4, 5], [6, 7]]
    """
    left: list[PyTree] = []
    for batch in batches():
        joined = jax.tree.map(lambda *x: np.concatenate(x, axis), *left, batch)
        *full, last = batched(joined, size, axis=axis)()
        yield from full
        left = [last]
    yield from left
