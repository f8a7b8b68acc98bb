"""Reads a table from a workbook of Excel or LibreOffice."""

import contextlib
import io
import re
import zipfile
import zlib
from collections.abc import Collection
from typing import Any

from jaxdist import limits
from jaxdist.data.readers.cells import cell_text, from_objects, plain
from jaxdist.data.readers.sheet import (
    Fit,
    Rows,
    Sheet,
    column_names,
    header_row,
    made_of,
    no_column,
)
from jaxdist.errors import Refused

FIRST = 100  # The number of rows in which the header is searched.
FILLED = re.compile(rb'<c r="([A-Z]{1,3})(\d{1,9})"[^>/]*><[vfi]')
UNCOMPUTED, FORMULA = b'fullCalcOnLoad="1"', re.compile(rb'<c r="([A-Z]+\d+)"[^>]*><f\b')


def read(content: bytes, name: str, wanted: Collection[str], *, sheet: str | None = None) -> Sheet:
    """Reads the sheet that names all wanted columns in one of its first rows.

    Args:
      content: the bytes of the file: xlsx, xlsm, xlsb, xls or ods.
      name: the name of the file, for messages.
      wanted: names of columns that the table must have.
      sheet: the name of the sheet. None means the only one that has the columns.

    Raises:
      Refused: python-calamine is not installed, the file is damaged or has a password, no sheet or several
        have the columns, or no program has computed its formulas.
    """
    grids, titles = _grids(content, name, sheet)
    texts = {
        title: [[plain(str(cell)) for cell in row] for row in grid[:FIRST]]
        for title, grid in grids.items()
    }
    headers = {title: header_row(rows, wanted) for title, rows in texts.items()}
    fitting = [title for title, header in headers.items() if header is not None]
    if not fitting:
        widest = max((row for rows in texts.values() for row in rows), key=len, default=[])
        raise Refused(no_column(name, wanted, widest))
    title, where = _only(fitting, titles, content, name)
    header = headers[title] or 0
    names, grid = column_names(texts[title], header, f"{where}, row {header + 1}"), grids[title]
    rows = [
        number
        for number in range(header + 1, len(grid))
        if any(cell != "" for cell in grid[number])
    ]
    columns = [
        from_objects(
            [grid[row][i] if i < len(grid[row]) else None for row in rows], f"{where}: {column}"
        )
        for i, column in enumerate(names)
    ]
    return made_of(where, names, columns, lambda row: f"{where}, row {rows[row] + 1}", wanted)


def rows(content: bytes, name: str, fit: Fit, *, sheet: str | None = None) -> Rows:
    """The rows of the only sheet that fits, or of the first if none does; see `read`."""
    grids, titles = _grids(content, name, sheet)
    tables = {
        title: Rows(
            [[cell_text(x, name) for x in row] for row in grid],
            range(1, len(grid) + 1),
            values=[[*map(_typed, row)] for row in grid],
        )
        for title, grid in grids.items()
    }
    fitting = [title for title, table in tables.items() if fit(table)]
    title, _ = _only(fitting or [*tables][:1], titles, content, name)
    return tables[title]


def _typed(cell: Any) -> Any:
    """Converts a whole float to an int, because spreadsheets store all numbers as floats."""
    return (
        int(cell) if isinstance(cell, float) and cell.is_integer() and abs(cell) < 2**53 else cell
    )


def _grids(
    content: bytes, name: str, sheet: str | None
) -> tuple[dict[str, list[list[Any]]], list[str]]:
    """Returns the cells of `sheet` (None: of all sheets) by title, and the titles of all sheets."""
    try:
        from python_calamine import CalamineError, CalamineWorkbook
    except ModuleNotFoundError:
        raise Refused(
            f"{name} is a workbook; run pip install 'jaxdist[table]', or save it as CSV"
        ) from None
    _check_extent(content, name)
    try:
        book = CalamineWorkbook.from_filelike(io.BytesIO(content))
        if sheet is not None and sheet not in book.sheet_names:
            raise Refused(f"{name} has no sheet {sheet!r}: it has {', '.join(book.sheet_names)}")
        chosen = book.sheet_names if sheet is None else [sheet]
        grids = {title: _grid(book, title) for title in chosen}
    except CalamineError as error:
        raise Refused(
            f"{name} cannot be read ({error}); save it again, without a password"
        ) from None
    return grids, book.sheet_names


def _check_extent(content: bytes, name: str) -> None:
    """Rejects a sheet whose bounding rectangle would exhaust memory because of a far-off cell."""
    if not zipfile.is_zipfile(io.BytesIO(content)):
        return
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        for sheet in (x for x in archive.namelist() if x.startswith("xl/worksheets/sheet")):
            rows, letters = 0, {b"A"}
            with contextlib.suppress(zipfile.BadZipFile, zlib.error), archive.open(sheet) as file:
                while part := file.read(16 * limits.MIB):
                    if cells := FILLED.findall(part):
                        rows = max(rows, int(cells[-1][1]))
                        letters.update(column for column, _ in cells)
            last = max(letters, key=lambda x: (len(x), x))
            columns = sum((x - ord("A") + 1) * 26**place for place, x in enumerate(last[::-1]))
            limits.check(
                limits.SHEET_CELLS, rows * columns, f"{name}, from A1 to {last.decode()}{rows},"
            )


def _only(fitting: list[str], titles: list[str], content: bytes, name: str) -> tuple[str, str]:
    """Checks that only one sheet fits, and returns its title and its name for messages."""
    title, *others = fitting
    if others:
        raise Refused(
            f"{name} has these columns in the sheets {', '.join(fitting)}; write sheet={title!r}"
        )
    where = name if len(titles) == 1 else f"{name}, sheet {title}"
    _check_formulas(content, titles.index(title) + 1, where)
    return title, where


def _grid(book: Any, title: str) -> list[list[Any]]:
    """Returns the cells of a sheet, with vertically merged cells repeated in each of their rows."""
    from python_calamine import MergedCellsNotSupported

    try:
        sheet = book.get_sheet_by_name(title, load_merged_cells=True)
    except MergedCellsNotSupported:  # ODS
        sheet = book.get_sheet_by_name(title, load_merged_cells=False)
        return sheet.to_python(skip_empty_area=False)
    grid = sheet.to_python(skip_empty_area=False)
    for (top, column), (bottom, _) in sheet.merged_cell_ranges:
        for row in grid[top + 1 : bottom + 1]:
            row[column] = grid[top][column]
    return grid


def _check_formulas(content: bytes, number: int, where: str) -> None:
    """Rejects formulas that were written by a program and never computed, since they read as empty or 0."""
    name = f"xl/worksheets/sheet{number}.xml"
    if not zipfile.is_zipfile(io.BytesIO(content)):
        return
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        if name not in archive.namelist() or UNCOMPUTED not in archive.read("xl/workbook.xml"):
            return
        if cell := FORMULA.search(archive.read(name)):
            raise Refused(
                f"{where}, cell {cell[1].decode()} holds a formula that no program has computed; open the "
                "file in Excel or LibreOffice, and save it"
            )
