"""The batches of an evaluation, of which each process of a run can load its own share."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Self

Select = Callable[[Sequence[int]], Iterator[tuple[int, Any]]]


@dataclass(frozen=True)
class SelectableBatches:
    """An iterator over all batches, which can also load only some of them.

    Unlike a sequence that is indexed, `select` knows which batches will follow, so it reads no others ahead.

    Attributes:
      batches: the iterator.
      count: the number of batches.
      select: `select(numbers)` yields each of these numbers with its batch. It omits a batch that has no
        readable example.
    """

    batches: Iterator[Any]
    count: int
    select: Select

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self.batches)
