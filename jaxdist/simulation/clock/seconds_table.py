"""Reads a table of durations, with or without a header, as people and spreadsheets save it."""

from pathlib import Path

from jaxdist.data.readers import table_files
from jaxdist.data.readers.numerals import Numeral, numeral
from jaxdist.data.readers.sheet import Rows
from jaxdist.errors import Refused


def read_seconds(path: Path, *, encoding: str | None, sheet: str | None) -> list[list[float]]:
    """The rows of a table of numbers, without empty rows and without the header above the first number.

    Raises:
      Refused: a cell is not a number or is ambiguous (1,234), or the rows have different lengths.
    """
    read, name = table_files.rows(path, _score, encoding=encoding, sheet=sheet), str(path)
    stripped = ([cell.strip() for cell in row] for row in read.cells)
    rows = [(line, row) for line, row in zip(read.numbers, stripped, strict=True) if any(row)]
    while rows and not any(map(numeral, rows[0][1])):
        rows.pop(0)
    # Spreadsheets end every line with a separator where a column was emptied.
    while rows and all(len(cells) > 1 and not cells[-1] for _, cells in rows):
        rows = [(line, cells[:-1]) for line, cells in rows]
    with_commas = [numeral(cell) for _, cells in rows for cell in cells if "," in cell]
    decimal = any(number and number.point is None for number in with_commas)
    table = []
    for line, cells in rows:
        try:
            table.append([*map(float, cells)])
        except ValueError:
            table.append([_value(cell, decimal, f"{name}, line {line}") for cell in cells])
        if len(table[-1]) != len(table[0]):
            raise Refused(
                f"{name}, line {line} has {len(cells)} numbers, and the first row {len(table[0])}: write as "
                "many in every row"
            )
    return table


def _score(rows: Rows) -> float:
    """Scores a way to read a table by the numbers in its last row; below 1 unless all cells are numbers."""
    filled = ([cell for cell in row if cell.strip()] for row in reversed(rows.cells))
    last = next(filter(None, filled), [""])
    numbers = sum(numeral(cell.strip()) is not None for cell in last)
    return numbers if numbers == len(last) else numbers / (numbers + 1)


def _value(cell: str, decimal: bool, where: str) -> float:
    """The value of a cell; `decimal` is whether this table uses decimal commas."""
    number = numeral(cell) or Numeral(None, None)
    if number.point is None or (decimal and number.comma is not None and "," in cell):
        number = number._replace(point=number.comma)
    elif "," in cell and number.comma is not None:
        raise Refused(
            f"{where}: {cell} may be {cell.replace(',', '.')} or {cell.replace(',', '')}; write a point for "
            "decimals, and nothing between thousands"
        )
    if number.point is None or number.unit not in ("", "s"):
        raise Refused(f"{where}: {cell!r} is not a number of seconds; write numbers only")
    return number.point
