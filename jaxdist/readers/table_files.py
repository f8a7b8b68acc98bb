"""Reads tables from files of any kind, from data frames and from rows of Python."""

import bz2
import glob
import gzip
import io
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.readers import delimited, workbook
from jaxdist.readers.cells import cell_text, from_arrow, from_objects
from jaxdist.readers.sheet import (
    Fit,
    Rows,
    Sheet,
    header_row,
    made_of,
    no_column,
    without_empty_rows,
)
from jaxdist.storage import home

# The magic bytes of compression formats. They take precedence over the file's suffix.
PACKED: dict[bytes, Callable[[io.BytesIO], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
# Arrow's errors are ValueErrors, and that of a zip file with a password is a RuntimeError.
DAMAGED = (
    *(EOFError, OSError, RuntimeError, ValueError),
    *(zipfile.BadZipFile, lzma.LZMAError, zlib.error),
)
PARQUET, ZIP, OLD_EXCEL = b"PAR1", b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
BESIDE = re.compile(r"\.|~\$|_[^.]*$|(thumbs\.db|desktop\.ini|icon\r)$", re.IGNORECASE)
WRITE = "write files='loans.csv', files='loans/*.csv' or files=frame"


def read(
    files: Any, wanted: Collection[str], *, encoding: str | None = None, sheet: str | None = None
) -> list[Sheet]:
    """Reads tables, each of which must have the `wanted` columns.

    Args:
      files: a path with or without `*`, a folder, a data frame of any library, a dict with a value or an
        array for each column, or a list of these.
      wanted: names of columns that every table must have.
      encoding: the encoding of text files. None detects it, and rejects a file for which several are
        possible.
      sheet: the sheet of workbooks. None takes the one that has these columns.

    Returns:
      The table of each file. Strings are as they are written, and `type_inference` turns them into
      categories, numbers, dates and booleans. Only a column with more than a thousand distinct numbers is
      parsed here.

    Raises:
      Refused: there is no such file, it is not a table, or it has no such column.

    >>> [made] = read({"age": [31, 45], "purpose": ["car", None]}, ["age"])
    >>> {name: cells.values.tolist() for name, cells in made.columns.items()}
    {'age': [31.0, 45.0], 'purpose': [0, -1]}
    """
    made = _read(files, wanted, encoding=encoding, sheet=sheet)
    return [without_empty_rows(each) for each in made]


def rows(
    path: Path, fit: Fit, *, encoding: str | None = None, sheet: str | None = None, words: int = 0
) -> Rows:
    """Reads a table whose columns need no names, and whose rows may differ in length.

    Args:
      path: a text file, a workbook or a Parquet file, which may be compressed.
      fit: chooses the separator of a text, and the sheet of a workbook.
      encoding: see `read`.
      sheet: see `read`.
      words: the most cells of a space-separated row, whose last cell takes the rest. 0 allows any number.

    Raises:
      Refused: the file cannot be read, or several sheets fit.
    """
    content = _content(path)
    if not isinstance(content, bytes):
        values = [content.column_names, *zip(*map(_python_values, content), strict=True)]
        cells = [[cell_text(x, path.name) for x in row] for row in values]
        return Rows(cells, range(len(cells)), values=values, stored=content.columns)
    if content.startswith((ZIP, OLD_EXCEL)):
        return workbook.rows(content, path.name, fit, sheet=sheet)
    return delimited.rows(content, str(path), fit, encoding=encoding, words=words)


def _python_values(column: Any) -> list[Any]:
    """Converts an Arrow column to a list of Python values."""
    if column.type == "float":  # with the digits of 32 bits: 0.1, and not 0.10000000149
        column = column.cast("string").cast("double")
    try:
        return column.to_pylist()
    except (ValueError, OverflowError):  # Python has no nanoseconds, and no years after 9999
        return column.cast("string").to_pylist()


def _read(
    files: Any, wanted: Collection[str], *, encoding: str | None, sheet: str | None
) -> list[Sheet]:
    if isinstance(files, str | os.PathLike):
        return [
            _file(path, wanted, encoding=encoding, sheet=sheet) for path in _paths(os.fspath(files))
        ]
    if isinstance(files, Mapping):
        return [_of_rows([files], wanted) if _is_row(files) else _values(files, wanted)]
    if hasattr(files, "__arrow_c_stream__"):
        return [_frame(files, wanted)]
    if isinstance(files, Sequence) and files:
        if all(map(_is_row, files)):
            return [_of_rows(files, wanted)]
        return [
            made for each in files for made in _read(each, wanted, encoding=encoding, sheet=sheet)
        ]
    raise Refused(f"files={str(files)[:80]!r}: expected files, a data frame or rows; {WRITE}")


def _is_row(value: Any) -> bool:
    """Whether a value is a single row: a dict of scalars, not of arrays."""
    return isinstance(value, Mapping) and all(
        isinstance(cell, str) or not isinstance(cell, Iterable) for cell in value.values()
    )


def _paths(given: str) -> list[Path]:
    """The files that a path names, in order."""
    path = home.expanded(given)
    if path.is_dir():
        if inside := sorted(x for x in path.iterdir() if x.is_file() and _is_table(x.name)):
            return inside
        raise Refused(f"{path} has no files; {WRITE}")
    if path.exists():
        return [path]
    matches = map(Path, sorted(glob.glob(str(path), recursive=True)))
    matches = [x for x in matches if x.is_file() and _is_table(x.name)]
    if not matches:
        beside = path.parent if path.parent.is_dir() else Path()
        near = sorted(x.name for x in beside.iterdir() if x.is_file() and x.name[0] != ".")[:5]
        raise Refused(f"{given}: no such file; {beside.absolute()} has {', '.join(near) or 'none'}")
    return matches


def _is_table(name: str) -> bool:
    """Whether a file is not one of the side files of Windows, macOS, Office or Spark."""
    return not BESIDE.match(name)


def _content(path: Path) -> Any:
    """The unpacked bytes of a file, or its table if it is Parquet."""
    try:
        if path.is_file():
            with path.open("rb") as file:
                _check_filled(file.read(limits.MIB), path)
        content = limits.file_bytes(path)
    except OSError as error:
        raise Refused(f"{path}: {error.strerror}") from None
    try:
        for start, unpack in PACKED.items():
            if content.startswith(start):
                content = _unpacked(content, unpack, path)
        if content.startswith(ZIP):
            content = _unzipped(content, path)
        if content.startswith(PARQUET):
            import pyarrow as pa
            from pyarrow import parquet

            about = parquet.read_metadata(pa.BufferReader(content))
            limits.check(limits.COLUMNS, about.num_columns, path)
            if (cells := about.num_rows * about.num_columns) > limits.RATIO * len(content):
                limits.check(
                    limits.PARQUET_CELLS, cells, f"{path}, a file of {len(content):,} bytes,"
                )
            groups = map(about.row_group, range(about.num_row_groups))
            limits.check_unpacked(
                path, packed=len(content), unpacked=sum(x.total_byte_size for x in groups)
            )
            return parquet.read_table(pa.BufferReader(content))
    except Refused:
        raise
    except DAMAGED as error:
        raise Refused(f"{path} is damaged ({error}); download it again") from None
    return content


def _unpacked(content: bytes, unpack: Callable[[io.BytesIO], Any], path: Path) -> bytes:
    """Decompresses a file, and raises an error as soon as the output exceeds a size limit."""
    packed, made = io.BytesIO(content), io.BytesIO()
    with unpack(packed) as file:
        while part := file.read(limits.MIB):
            if not made.tell():
                _check_filled(part, path)
            made.write(part)
            limits.check_unpacked(path, packed=packed.tell(), unpacked=made.tell())
            limits.check(limits.FILE_BYTES, made.tell(), f"{path}, when unpacked,")
    return made.getvalue()


def _check_filled(start: bytes, path: Path) -> None:
    """Rejects a file that was allocated and never written."""
    if start and not start.strip(b"\0"):
        raise Refused(
            f"{path} begins with {len(start):,} zero bytes, and is no table; copy or export it again"
        )


def _file(path: Path, wanted: Collection[str], *, encoding: str | None, sheet: str | None) -> Sheet:
    """Reads a file by its content, because many text tables are named .xls."""
    name, content = path.name, _content(path)
    if not isinstance(content, bytes):
        return _arrow(content, name, wanted)
    if not content.strip():
        raise Refused(f"{path} is empty")
    if content.startswith((ZIP, OLD_EXCEL)):
        return workbook.read(content, name, wanted, sheet=sheet)
    if content[:1000].lstrip().lower().startswith((b"<", b"{", b"[{")):
        raise Refused(f"{path} is a web page, XML or JSON; save the table as CSV or Parquet")
    return delimited.read(content, name, wanted, encoding=encoding)


def _unzipped(content: bytes, path: Path) -> bytes:
    """Extracts the only file of a zip archive. Workbooks are zip archives too, and are returned as is."""
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        size = sum(x.file_size for x in archive.infolist())
        limits.check_unpacked(path, packed=len(content), unpacked=size)
        limits.check(limits.FILE_BYTES, size, f"{path}, when unpacked,")
        names = [
            name
            for name in archive.namelist()
            if not name.startswith("__MACOSX/")
            and (file := name.rpartition("/")[2])
            and _is_table(file)
        ]
        if {"[Content_Types].xml", "mimetype"} & {*names}:
            return content
        if len(names) != 1:
            raise Refused(
                f"{path} has the files {', '.join(names[:5])}; unpack it, and pass one of them"
            )
        content = archive.read(names[0])
        _check_filled(content[: limits.MIB], path)
        return content


def _frame(frame: Any, wanted: Collection[str]) -> Sheet:
    """Reads a data frame of pandas, Polars, Arrow or another library that speaks Arrow's protocol."""
    import pyarrow as pa

    try:
        table = pa.table(frame)
    except (pa.ArrowInvalid, pa.ArrowTypeError):  # a column of pandas with texts and numbers
        return _values({name: [*frame[name]] for name in frame.columns}, wanted)
    return _arrow(table, "the data frame", wanted)


def _arrow(table: Any, name: str, wanted: Collection[str]) -> Sheet:
    names = [*map(str, table.column_names)]
    _check_names(name, wanted, names)
    columns = [
        from_arrow(column, f"{name}: {title}")
        for title, column in zip(names, table.columns, strict=True)
    ]
    return made_of(name, names, columns, lambda row: f"{name}, row {row + 1}", wanted)


def _of_rows(rows: Sequence[Mapping[str, Any]], wanted: Collection[str]) -> Sheet:
    names = dict.fromkeys(name for row in rows for name in row)
    return _values({name: [row.get(name) for row in rows] for name in names}, wanted)


def _values(columns: Mapping[str, Any], wanted: Collection[str]) -> Sheet:
    names = [*map(str, columns)]
    _check_names("the table", wanted, names)
    lengths = {name: np.shape(values)[:1] for name, values in columns.items()}
    if len({*lengths.values()}) != 1:
        raise Refused(f"the columns have lengths {lengths}: expected as many values in each")
    cells = [from_objects([*values], str(name)) for name, values in columns.items()]
    return made_of("the table", names, cells, lambda row: f"row {row + 1}", wanted)


def _check_names(file: str, wanted: Collection[str], names: Sequence[str]) -> None:
    if header_row([names], wanted) is None:
        raise Refused(no_column(file, wanted, names))
