"""Writes a table as CSV, Excel or Parquet, in which texts stay texts."""

import csv
import io
import re
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused

Table = list[list[Any]]  # the header, and the rows
EXCEL_ROWS = 1 << 20
FORMULA = re.compile(r"\s*([=@]|[+-](?![\d.,]*$))")


def writer(file: Path) -> Callable[[Table], bytes]:
    """The function that makes the content of a file; refuses another kind than these three."""
    suffix = file.suffix.lower()
    if suffix == ".xlsx" and find_spec("openpyxl") is None:
        raise Refused(f"--to {file}: run pip install 'jaxdist[table]', or --to {file.stem}.csv")
    if suffix not in (".csv", ".xlsx", ".parquet"):
        raise Refused(f"--to {file}: expected .csv, .xlsx or .parquet; write --to {file.stem}.csv")
    return {".csv": _csv, ".xlsx": _excel, ".parquet": _parquet}[suffix]


def _csv(table: Table) -> bytes:
    """With a byte-order mark, by which Excel knows UTF-8, and an apostrophe before what it would compute."""
    file = io.StringIO()
    rows = (
        [f"'{x}" if isinstance(x, str) and FORMULA.match(x) else x for x in row] for row in table
    )
    csv.writer(file).writerows(rows)
    return file.getvalue().encode("utf-8-sig", "replace")


def _excel(table: Table) -> bytes:
    from openpyxl import Workbook
    from openpyxl.cell.cell import ILLEGAL_CHARACTERS_RE, WriteOnlyCell

    if len(table) > EXCEL_ROWS:
        raise Refused(f"{len(table):,} rows do not fit into an Excel sheet; write a .csv file")
    book, file = Workbook(write_only=True), io.BytesIO()
    sheet: Any = book.create_sheet("predictions")
    sheet.freeze_panes = "A2"

    def text(value: str) -> Any:
        cell = WriteOnlyCell(sheet, ILLEGAL_CHARACTERS_RE.sub(" ", value))
        cell.data_type = "s"
        return cell

    for row in table:
        sheet.append([text(x) if isinstance(x, str) else x for x in row])
    book.save(file)
    return file.getvalue()


def _parquet(table: Table) -> bytes:
    import pyarrow as pa
    from pyarrow import parquet

    file = io.BytesIO()
    parquet.write_table(pa.table({name: cells for name, *cells in zip(*table, strict=True)}), file)
    return file.getvalue()
