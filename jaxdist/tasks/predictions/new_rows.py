"""Reads a table to predict, keeping every row with its number, including blank and unreadable rows."""

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from jaxdist.data.readers import table_files
from jaxdist.data.readers.byte_streams import read_content
from jaxdist.data.readers.cells import Cells, from_objects, is_cell, plain
from jaxdist.data.readers.encodings import as_utf8
from jaxdist.data.readers.sheet import (
    Rows,
    Sheet,
    column_names,
    finder,
    header_row,
    no_column,
    titles,
)
from jaxdist.data.readers.totals import without_totals
from jaxdist.errors import Refused

FIRST = 100  # The number of rows in which the header is searched.
NAMELESS = re.compile(r"column \d+")


class NewRows(NamedTuple):
    """A table of rows to predict.

    Attributes:
      name: the name of the file.
      numbers: the number of each row, as the program that made the file shows it.
      columns: the texts by the name of the column.
      problems: why each row cannot be predicted; empty if it can.
      values: the cells with their types, if the file has types, as a workbook does; else empty.
      stored: the columns of a Parquet file, as arrays of Arrow; else empty.
    """

    name: str
    numbers: list[int]
    columns: dict[str, list[str]]
    problems: list[str]
    values: Mapping[str, list[Any]] = MappingProxyType({})
    stored: Mapping[str, Any] = MappingProxyType({})

    def readable(self) -> list[int]:
        """The indices of the rows without a problem."""
        return [i for i, problem in enumerate(self.problems) if not problem]

    def column(self, name: str) -> list[str]:
        """Returns the strings of a column, found by any spelling of its name.

        A missing column is an error.
        """
        if (known := finder(self.columns)(name)) is None:
            raise Refused(no_column(self.name, [name], [*self.columns]))
        return self.columns[known]

    def cells(self, name: str, rows: Sequence[int]) -> Cells:
        """Some cells of a column."""
        texts = self.column(name)
        values = self.values[finder(self.columns)(name) or ""] if self.values else texts
        return from_objects([values[i] if is_cell(values[i]) else texts[i] for i in rows], name)

    def sheet(self, names: Collection[str], rows: Sequence[int]) -> Sheet:
        """Some columns and rows, for the readers of tables."""
        columns = {name: self.cells(name, rows) for name in names}
        return Sheet(self.name, columns, lambda i: f"{self.name}, row {self.numbers[rows[i]]}")

    def ids(self, *, without: Collection[str]) -> tuple[dict[str, list[Any]], dict[str, Any]]:
        """Returns the row numbers and the columns not in `without`, and their Arrow arrays, if any."""
        left_out = {*map(finder(self.columns), without)}
        kept = {
            name: (self.values or self.columns)[name]
            for name, texts in self.columns.items()
            if name not in left_out and (any(texts) or not NAMELESS.fullmatch(name))
        }
        stored = {name: self.stored[name] for name in kept if name in self.stored}
        return {titles([*kept, "row"])[-1]: self.numbers, **kept}, stored


def read(
    path: Path,
    wanted: Collection[str],
    *,
    encoding: str | None,
    sheet: str | None,
    liked: str | None = None,
) -> NewRows:
    """Reads a table that must have the `wanted` columns, preferring a header that also has `liked`.

    Raises:
      Refused: the file cannot be read, lacks a column, or has no rows.
    """

    def header_of(first: list[list[str]]) -> tuple[int | None, bool]:
        best = header_row(first, [*wanted, liked]) if liked else None
        return (header_row(first, wanted), False) if best is None else (best, True)

    def fit(table: Rows) -> float:
        first = _first(table)
        header, is_liked = header_of(first)
        if header is None:
            return 0.0 if not table.separator else 1 - 1 / (1 + max(map(len, first), default=0))
        # Spaces separate the words of any line, so they are no sign of a table.
        return 1.0 if table.separator == " " else 1.0 + len(first[header]) + FIRST * is_liked

    table = table_files.rows(path, fit, encoding=encoding, sheet=sheet)
    first = _first(table)
    if (header := header_of(first)[0]) is None:
        raise Refused(no_column(path.name, wanted, max(first, key=len, default=[])))
    where, named = f"{path.name}, row {table.numbers[header]}", table.may_name_rows
    names = titles(column_names(first, header, where, may_name_rows=named))
    numbers, rows = _with_blanks(table, header)
    if not rows:
        raise Refused(f"{path.name} has no rows below its header")
    problems = [
        f"it has {len(row)} cells, and the header {len(names)}" if any(row[len(names) :]) else ""
        for row in rows
    ]
    problems = [
        x if any(map(str.strip, row)) else "blank" for x, row in zip(problems, rows, strict=True)
    ]
    columns = {
        name: [row[i] if i < len(row) else "" for row in rows] for i, name in enumerate(names)
    }
    typed = table.values[header + 1 :][: len(rows)]
    values = {name: [row[i] for row in typed] for i, name in enumerate(names) if typed}
    arrays = zip(names, table.stored, strict=False)
    stored = {name: array.slice(header, len(rows)) for name, array in arrays}
    return NewRows(path.name, numbers, columns, problems, values, stored)


def lines(path: Path, name: str, *, encoding: str | None) -> NewRows:
    """Reads a text as a table with one column of this name."""
    texts = as_utf8(read_content(path), path.name, encoding).decode().rstrip().split("\n")
    problems = ["" if text.strip() else "blank" for text in texts]
    return NewRows(path.name, [*range(1, len(texts) + 1)], {name: texts}, problems)


def _first(table: Rows) -> list[list[str]]:
    return [[*map(plain, row)] for row in table.cells[:FIRST]]


def _with_blanks(table: Rows, header: int) -> tuple[list[int], list[list[str]]]:
    """Returns the row numbers and rows below the header, restoring blank lines but not trailing ones."""
    numbers, rows, following = [], [], table.numbers[header]
    for number, row in zip(table.numbers[header:], table.cells[header:], strict=True):
        numbers += [*range(following, number), number]
        rows += [*([] for _ in range(following, number)), row]
        following = number + 1 + sum(cell.count("\n") for cell in row) * bool(table.separator)
    while not any(map(str.strip, rows[-1])):
        del numbers[-1], rows[-1]
    return numbers[1:], rows[1:]


def mark_totals(table: NewRows) -> None:
    """Marks total and subtotal rows in `table.problems`."""
    if not (rows := table.readable()):
        return
    kept = without_totals(table.sheet(table.columns, rows)._replace(place=str), "")
    if kept.rows < len(rows):
        for i in {*range(len(rows))} - {int(kept.place(i)) for i in range(kept.rows)}:
            table.problems[rows[i]] = "a total"
