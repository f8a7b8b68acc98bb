"""The rows of a new table as they are written, each with its number: also blank and unreadable ones."""

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.reading import table_files
from jaxdist.reading.cells import Cells, from_objects, plain
from jaxdist.reading.encodings import as_utf8
from jaxdist.reading.sheet import (
    Rows,
    Sheet,
    column_names,
    finder,
    header_row,
    no_column,
    titles,
    without_totals,
)

FIRST = 100  # the rows in which a header is looked for
# How `cell_text` writes a number.
NUMBER, FRACTION = re.compile(r"-?\d+(e[+-]?\d+)?"), re.compile(r"-?\d+e[+-]?\d+")


class NewRows(NamedTuple):
    """A table.

    Attributes:
      name: of the file.
      numbers: of each row, as the program shows it in which the file was made.
      columns: the texts by the name of the column.
      problems: why a row can not be predicted; empty: it can.
      is_typed: whether the file tells numbers from texts, as a workbook does.
    """

    name: str
    numbers: list[int]
    columns: dict[str, list[str]]
    problems: list[str]
    is_typed: bool = False

    def readable(self) -> list[int]:
        """The indices of the rows without a problem."""
        return [i for i, problem in enumerate(self.problems) if not problem]

    def column(self, name: str) -> list[str]:
        """The texts of a column in any spelling of its name; refuses one that is missing."""
        if (known := finder(self.columns)(name)) is None:
            raise Refused(no_column(self.name, [name], [*self.columns]))
        return self.columns[known]

    def cells(self, name: str, rows: Sequence[int]) -> Cells:
        """Some cells of a column."""
        column = self.column(name)
        values: list[Any] = [column[i] for i in rows]
        if self.is_typed and all(NUMBER.fullmatch(x) and x[:2] != "00" for x in values if x):
            values = [float(x) if x else None for x in values]
        return from_objects(values, name)

    def sheet(self, names: Collection[str], rows: Sequence[int]) -> Sheet:
        """Some columns and rows, for the readers of tables."""
        columns = {name: self.cells(name, rows) for name in names}
        return Sheet(self.name, columns, lambda i: f"{self.name}, row {self.numbers[rows[i]]}")

    def written(self, text: str) -> str:
        """A cell as people write it."""
        return repr(float(text)) if self.is_typed and FRACTION.fullmatch(text) else text

    def ids(self, *, without: Collection[str]) -> dict[str, list[Any]]:
        """The numbers of the rows, and all columns but some."""
        left_out = {*map(finder(self.columns), without)}
        kept = {
            name: [*map(self.written, texts)]
            for name, texts in self.columns.items()
            if name not in left_out and any(texts)
        }
        return dict(zip(titles(["row", *kept]), [self.numbers, *kept.values()], strict=True))


def read(
    path: Path, wanted: Collection[str], *, encoding: str | None, sheet: str | None
) -> NewRows:
    """Reads a table that has some columns.

    Raises:
      Refused: the file can not be read, lacks a column, or has no rows.
    """

    def fit(table: Rows) -> float:
        first = _first(table)
        header = header_row(first, wanted)
        if header is None:
            return 0.0 if not table.separator else 1 - 1 / (1 + max(map(len, first), default=0))
        # Spaces part the words of any line.
        return 1.0 if table.separator == " " else 1.0 + len(first[header])

    table = table_files.rows(path, fit, encoding=encoding, sheet=sheet)
    first = _first(table)
    if (header := header_row(first, wanted)) is None:
        raise Refused(no_column(path.name, wanted, max(first, key=len, default=[])))
    names = titles(column_names(first, header, f"{path.name}, row {table.numbers[header]}"))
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
    return _without_totals(NewRows(path.name, numbers, columns, problems, not table.separator))


def lines(path: Path, name: str, *, encoding: str | None) -> NewRows:
    """Reads a text as a table with one column of this name."""
    try:
        texts = as_utf8(path.read_bytes(), path.name, encoding).decode().rstrip().split("\n")
    except OSError as error:
        raise Refused(f"{path}: {error.strerror}") from None
    problems = ["" if text.strip() else "blank" for text in texts]
    return NewRows(path.name, [*range(1, len(texts) + 1)], {name: texts}, problems)


def _first(table: Rows) -> list[list[str]]:
    return [[*map(plain, row)] for row in table.cells[:FIRST]]


def _with_blanks(table: Rows, header: int) -> tuple[list[int], list[list[str]]]:
    """The rows up to the last filled one, with their numbers; texts have left out blank lines."""
    numbers, rows, following = [], [], table.numbers[header]
    for number, row in zip(table.numbers[header:], table.cells[header:], strict=True):
        numbers += [*range(following, number), number]
        rows += [*([] for _ in range(following, number)), row]
        following = number + 1 + sum(cell.count("\n") for cell in row) * bool(table.separator)
    while not any(map(str.strip, rows[-1])):
        del numbers[-1], rows[-1]
    return numbers[1:], rows[1:]


def _without_totals(table: NewRows) -> NewRows:
    if not (rows := table.readable()):
        return table
    kept = without_totals(table.sheet(table.columns, rows)._replace(place=str), "")
    if kept.rows < len(rows):
        for i in {*range(len(rows))} - {int(kept.place(i)) for i in range(kept.rows)}:
            table.problems[rows[i]] = "a total"
    return table
