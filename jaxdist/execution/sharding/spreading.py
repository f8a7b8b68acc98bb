"""Decides over how many devices `spread_examples` spreads the examples of each worker."""

from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

from jaxdist.errors import Refused
from jaxdist.worker.shapes import ceil_div

SpreadExamples = bool | Literal["auto"]


class Grid(NamedTuple):
    """The sizes of the mesh axes "worker" and "examples"."""

    rows: int
    columns: int


def should_spread(
    spread_examples: SpreadExamples, devices: Sequence[Any], *, reproducible: bool
) -> bool:
    """Resolves the value of `Execution.spread_examples` for some devices.

    Raises:
      Refused: the value is invalid, or contradicts `reproducible`.
    """
    if spread_examples == "auto":
        # The CPU devices of one process share their cores, so spreading gains nothing there.
        has_own_cores = devices[0].platform != "cpu" or count_processes(devices) > 1
        return has_own_cores and not reproducible
    if spread_examples not in (True, False):
        raise Refused(
            f'spread_examples={spread_examples!r}: expected True, False or "auto"; write '
            "spread_examples=True"
        )
    if spread_examples and reproducible:
        raise Refused(
            "spread_examples=True sums the examples in an order that depends on the number of devices, "
            "which reproducible=True rules out; leave out one of the two"
        )
    return bool(spread_examples)


def count_processes(devices: Sequence[Any]) -> int:
    """The number of processes that own some devices."""
    return len({device.process_index for device in devices})


def rank_grids(workers: int, capacity: int, examples: int | None) -> list[Grid]:
    """Lists the ways to arrange some devices, beginning with the one that takes the shortest step.

    Among equally fast grids, one that divides the examples comes first. Then comes one with more rows,
    because the devices of a row have to add up their gradients at every step.

    Args:
      workers: the number of workers, which the rows must divide.
      capacity: the largest product of rows and columns.
      examples: the examples that a worker computes at a time. None means that any columns can share them.

    >>> rank_grids(2, 8, 32)[0], rank_grids(2, 8, 2)[0]
    (Grid(rows=2, columns=4), Grid(rows=2, columns=2))
    >>> rank_grids(3, 8, 32)[0], rank_grids(3, 8, 4)[0]
    (Grid(rows=1, columns=8), Grid(rows=3, columns=2))
    """

    def estimate_cost(grid: Grid) -> tuple[float, bool, int, int]:
        if examples is None:
            return workers / (grid.rows * grid.columns), False, -grid.rows, grid.columns
        examples_per_device = workers // grid.rows * ceil_div(examples, grid.columns)
        return examples_per_device, examples % grid.columns > 0, -grid.rows, grid.columns

    return sorted(_list_grids(workers, capacity), key=estimate_cost)


def _list_grids(workers: int, capacity: int) -> Iterator[Grid]:
    for rows in range(1, min(workers, capacity) + 1):
        if workers % rows == 0:
            yield from (Grid(rows, columns) for columns in range(1, capacity // rows + 1))
