"""Tells a row of data from a header, in a table that may have none."""

import re
from collections.abc import Collection, Sequence

import numpy as np


def is_row_of_data(rows: Sequence[Sequence[str]], number: int, wanted: Collection[str]) -> bool:
    """Whether each cell of a row that holds the wanted names is like the others in its column.

    >>> rows = [["text", "spam"], ["hello", "ham"], ["win", "spam"], ["hello", "spam"]]
    >>> [is_row_of_data(rows, number, ["spam"]) for number in (0, 3)]
    [False, True]
    """
    # A table with commas and spaces between its cells may have been split at the spaces.
    rows = [[cell.rstrip(",;") for cell in row] for row in rows]
    row = rows[number]
    others = [other for other in rows if len(other) == len(row) and other != row]
    words = [(i, cell) for i, cell in enumerate(row) if cell and not is_number(cell)]
    if any(all(other[i] != cell for other in others) for i, cell in words):
        return False

    numbers = _read_numbers(row)
    if words and len(numbers) < 3:
        return True
    if any(len(other) == len(row) and _read_numbers(other) for other in rows[:number]):
        return True
    # A name that is also a value of its column is no header if other rows have such steps too.
    if words and sum(_has_even_steps(_read_numbers(x)) for x in others) > len(others) / 10:
        return True
    without_label = _read_numbers([cell for cell in row if cell not in wanted])
    counts_columns = {*np.diff(sorted(numbers))} == {1}
    if counts_columns or _has_even_steps(numbers) or _has_even_steps(without_label):
        return False
    # Years and wavelengths rise, also with gaps. So do the values in some tables.
    rising = sum(_rises(_read_numbers(other)) for other in others)
    return not _rises(numbers) or rising > len(others) / 2


def is_number(text: str) -> bool:
    """Whether a cell is a plain decimal number."""
    return re.fullmatch(r"[+-]?\d+(\.\d+)?", text) is not None


def _read_numbers(row: Sequence[str]) -> list[float]:
    return [float(cell) for cell in row if is_number(cell)]


def _rises(numbers: Sequence[float]) -> bool:
    return bool((np.diff(numbers) > 0).all())


def _has_even_steps(numbers: Sequence[float]) -> bool:
    """Whether numbers rise or fall, by steps of which none is twice as large as another."""
    steps = np.diff(numbers)
    return not len(steps) or any(2 * x.min() > x.max() for x in (steps, -steps))
