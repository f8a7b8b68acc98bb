"""Writes a table as CSV, Excel or Parquet, so that strings stay strings and numbers keep their digits."""

import csv
import io
import math
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused

Table = list[list[Any]]  # The header, followed by the rows.
Stored = Mapping[str, Any]  # Some columns as Arrow arrays, whose types Parquet keeps.
EXCEL_DIGITS, EXCEL_LETTERS = 15, 32_767
EXCEL_ROWS = 1 << 20
FORMULA = re.compile(r"\s*([=@]|[+-](?![\d.,]*([eE][+-]?\d+)?$))")


def writer(file: Path) -> Callable[[Table, Stored], bytes]:
    """Returns the encoder for a file's suffix, which must be .csv, .xlsx or .parquet."""
    suffix = file.suffix.lower()
    if suffix == ".xlsx" and find_spec("openpyxl") is None:
        raise Refused(f"--to {file}: run pip install 'jaxdist[table]', or --to {file.stem}.csv")
    if suffix not in (".csv", ".xlsx", ".parquet"):
        raise Refused(f"--to {file}: expected .csv, .xlsx or .parquet; write --to {file.stem}.csv")
    return {".csv": _csv, ".xlsx": _excel, ".parquet": _parquet}[suffix]


def _csv(table: Table, stored: Stored) -> bytes:
    """Writes a byte-order mark, by which Excel recognizes UTF-8, and an apostrophe before formulas."""
    file = io.StringIO()
    rows = (
        [f"'{x}" if isinstance(x, str) and FORMULA.match(x) else x for x in row] for row in table
    )
    csv.writer(file).writerows(rows)
    return file.getvalue().encode("utf-8-sig", "replace")


def _excel(table: Table, stored: Stored) -> bytes:
    from openpyxl import Workbook
    from openpyxl.cell.cell import ILLEGAL_CHARACTERS_RE, WriteOnlyCell

    if len(table) > EXCEL_ROWS:
        raise Refused(f"{len(table):,} rows do not fit into an Excel sheet; write a .csv file")
    book, file = Workbook(write_only=True), io.BytesIO()
    sheet: Any = book.create_sheet("predictions")
    sheet.freeze_panes = "A2"

    def text(value: str) -> Any:
        if len(value) > EXCEL_LETTERS:
            raise Refused(
                f"a text of {len(value):,} characters does not fit into a cell of Excel; write a .csv file"
            )
        cell = WriteOnlyCell(sheet, ILLEGAL_CHARACTERS_RE.sub(" ", value))
        cell.data_type = "s"
        return cell

    def typed(value: Any) -> Any:
        if value is None or value == "" or (isinstance(value, float) and math.isnan(value)):
            return None
        if not _fits_excel(value):
            return text(str(value))
        if not isinstance(value, float):
            return value
        cell = WriteOnlyCell(sheet, repr(value))  # openpyxl would write one digit fewer
        cell.data_type = "n"
        return cell

    for row in table:
        sheet.append([*map(typed, row)])
    book.save(file)
    return file.getvalue()


def _fits_excel(value: Any) -> bool:
    """Whether Excel has a type other than text that holds a value exactly.

    >>> [*map(_fits_excel, (12, 1_790_000_000_000_000_001, 0.1, math.inf, date(1850, 1, 1), [1]))]
    [True, False, True, False, False, False]
    """
    if isinstance(value, int | Decimal):
        return len(Decimal(value).as_tuple().digits) <= EXCEL_DIGITS
    if isinstance(value, datetime | time) and (value.tzinfo or value.microsecond % 1000):
        return False
    if isinstance(value, date):
        return value.year >= 1900
    return math.isfinite(value) if isinstance(value, float) else isinstance(value, time | timedelta)


def _parquet(table: Table, stored: Stored) -> bytes:
    import pyarrow as pa
    from pyarrow import parquet

    def array(cells: list[Any]) -> Any:
        kinds = {type(x) for x in cells if x is not None and x != ""}
        if kinds == {date, datetime}:  # a workbook returns times at midnight as plain dates
            cells = [datetime.combine(x, time()) if type(x) is date else x for x in cells]
        elif str in kinds or (len(kinds) > 1 and kinds != {int, float}):
            return pa.array([None if x is None else str(x) for x in cells])
        return pa.array([None if x == "" else x for x in cells], None if kinds else pa.string())

    columns = {
        name: stored[name] if name in stored else array(cells)
        for name, *cells in zip(*table, strict=True)
    }
    file = io.BytesIO()
    parquet.write_table(pa.table(columns), file)
    return file.getvalue()
