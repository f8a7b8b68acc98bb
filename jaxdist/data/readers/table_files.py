"""Reads tables from files of any kind, from data frames and from rows of Python."""

import io
import itertools
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.data.readers import (
    byte_streams,
    data_folders,
    delimited,
    held_out_files,
    table_folders,
    workbook,
)
from jaxdist.data.readers.cells import as_written, cell_text, from_arrow, from_objects
from jaxdist.data.readers.file_search import SIDE_FILE, Match, find_files, list_names
from jaxdist.data.readers.sheet import (
    Fit,
    Rows,
    Sheet,
    finder,
    made_of,
    no_column,
    same_name,
    titles,
    without_empty_rows,
)
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

# Arrow's errors are ValueErrors, and that of a zip file with a password is a RuntimeError.
DAMAGED = (
    *(EOFError, OSError, RuntimeError, ValueError),
    *(zipfile.BadZipFile, lzma.LZMAError, zlib.error),
)
PARQUET, ZIP, OLD_EXCEL = b"PAR1", b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
# Tables of stock prices have headers such as <TICKER>,<DATE>.
MARKUP_OR_JSON = re.compile(rb"\s*(<(?!\w+>[,;\t])|\[?\{)")
WRITE = "write files='loans.csv', files='loans/*.csv' or files=frame"


def read(
    files: Any,
    wanted: Collection[str],
    *,
    encoding: str | None = None,
    sheet: str | None = None,
    is_test: bool = False,
    test_files: Collection[str] | None = None,
    optional: Collection[str] = (),
    keep_empty_rows: bool = False,
) -> list[Sheet]:
    """Reads tables, each of which must have the `wanted` columns.

    Args:
      files: a path with or without `*`, a folder, a data frame of any library, a dict with a value or an
        array for each column, or a list of these.
      wanted: names of columns that every table must have.
      encoding: the encoding of text files. None detects it, and rejects a file for which several are
        possible.
      sheet: the sheet of workbooks. None takes the one that has these columns.
      is_test: whether to take the test split of a folder, and not the training split.
      test_files: if the tables are for training, the real paths of the test files. These are left out, and
        so are those of several files that are named like a test split.
      optional: further columns to take from folders such as `year=2024` anywhere in the path of a file.
      keep_empty_rows: whether a table in memory keeps its rows without any value, so that results line up.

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
    select = partial(table_folders.select_tables, is_test=is_test, test_files=test_files or ())
    sheets: list[Sheet] = []
    for are_paths, sources in itertools.groupby(_flatten(files), _is_path):
        if are_paths:
            matches = find_files(sources, select=select)
            if test_files is not None:
                matches = _drop_test_files(matches, test_files)
            sheets += _read_matches(
                matches, wanted, optional=optional, encoding=encoding, sheet=sheet
            )
        else:
            sheets += [_read_object(source, wanted) for source in sources]
    return [
        each if keep_empty_rows and each.rows and not each.path else without_empty_rows(each)
        for each in _drop_empty_files(sheets)
    ]


def _drop_test_files(matches: list[Match], test_files: Collection[str]) -> list[Match]:
    """A shell expands a pattern to names, so a file that is named is no more meant than one that matches."""
    is_untested = held_out_files.mark_untested([match.path for match in matches], test_files)
    matches = list(itertools.compress(matches, is_untested))
    splits = held_out_files.find_test_splits([match.path for match in matches])
    matches = [match for match in matches if match.path not in splits]
    if not test_files:  # Otherwise the user has said which files are the test data.
        held_out_files.check_doubtful_names([match.path for match in matches])
    return matches


def _drop_empty_files(sheets: list[Sheet]) -> list[Sheet]:
    """Drops files without rows, if others have some. Empty parts, which Spark writes, need no warning."""
    if not any(sheet.rows for sheet in sheets):
        return sheets
    empty = [sheet.name for sheet in sheets if sheet.path and not sheet.rows]
    unexpected = [
        name for name in empty if not os.path.basename(name).startswith(("part-", "part."))
    ]
    if unexpected:
        warn(f"files without rows are left out: {list_names(unexpected, 3)}")
    return [sheet for sheet in sheets if sheet.rows or not sheet.path]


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
    except ValueError, OverflowError:  # Python has no nanoseconds, and no years after 9999
        return column.cast("string").to_pylist()


def _flatten(files: Any) -> list[Any]:
    """The paths and the tables in nested lists."""
    if isinstance(files, Sequence) and not _is_path(files) and not all(map(_is_row, files)):
        return [source for each in files for source in _flatten(each)]
    return [files]


def _is_path(source: object) -> bool:
    return isinstance(source, str | os.PathLike)


def _read_object(table: Any, wanted: Collection[str]) -> Sheet:
    if isinstance(table, Mapping):
        return _of_rows([table], wanted) if _is_row(table) else _values(table, wanted)
    if hasattr(table, "__arrow_c_stream__"):
        return _frame(table, wanted)
    if isinstance(table, Sequence) and table:
        return _of_rows(table, wanted)
    raise Refused(f"files={str(table)[:80]!r}: expected files, a data frame or rows; {WRITE}")


def _read_matches(
    matches: Sequence[Match],
    wanted: Collection[str],
    *,
    optional: Collection[str],
    encoding: str | None,
    sheet: str | None,
) -> list[Sheet]:
    """Reads files. A folder with tables of its own may keep unrelated ones in its subfolders."""
    folders_with_tables = {os.path.dirname(x.path) for x in matches if "/" not in x.name}
    partition_columns = data_folders.find_partition_columns([match.path for match in matches])
    requested = {*map(same_name, wanted)} & {*map(same_name, partition_columns)}
    requested.update(map(same_name, optional))

    sheets = []
    problems = []
    for match, prefix in zip(matches, _find_prefixes(matches), strict=True):
        in_path = data_folders.parse_partition(match.path)
        partition = data_folders.parse_partition(match.name)
        partition |= {name: x for name, x in in_path.items() if same_name(name) in requested}
        renamed = match._replace(name=prefix + match.name)
        try:
            table = _read_match(
                renamed, wanted, partition=partition, encoding=encoding, sheet=sheet
            )
            sheets.append(table._replace(prefix=prefix))
        except Refused as error:
            folder = match.path.removesuffix(f"/{match.name}")
            if "/" not in match.name or folder not in folders_with_tables:
                raise
            problems.append(f"{match.name} ({error})")
    if problems:
        warn(f"files in subfolders are left out: {list_names(problems, 3)}")
    return sheets


def _find_prefixes(matches: Sequence[Match]) -> list[str]:
    """For each file, the folders that tell it from others of the same name.

    >>> _find_prefixes([Match("f/north/a", "a"), Match("f/south/a", "a"), Match("f/b", "b")])
    ['north/', 'south/', '']
    """
    folders = [os.path.abspath(match.path.removesuffix(match.name)) for match in matches]
    folders_by_name: dict[str, list[str]] = {}
    for match, folder in zip(matches, folders, strict=True):
        folders_by_name.setdefault(match.name, []).append(folder)
    roots = {name: os.path.commonpath(paths) for name, paths in folders_by_name.items()}
    return [
        f"{folder}/".removeprefix(roots[match.name]).lstrip("/")
        for match, folder in zip(matches, folders, strict=True)
    ]


def _read_match(
    match: Match,
    wanted: Collection[str],
    *,
    partition: Mapping[str, str],
    encoding: str | None,
    sheet: str | None,
) -> Sheet:
    """Reads a file, and adds the columns of its partition."""
    wanted_in_file = [name for name in wanted if finder(partition)(name) is None]
    table = _file(Path(match.path), match.name, wanted_in_file, encoding=encoding, sheet=sheet)

    columns = dict(table.columns)
    for name, value in partition.items():
        if finder(columns)(name) is None:
            columns[name] = as_written([value], np.zeros(table.rows, int))
    return table._replace(columns=columns, path=os.path.realpath(match.path))


def _is_row(value: Any) -> bool:
    """Whether a value is a single row: a dict of scalars, not of arrays."""
    return isinstance(value, Mapping) and all(
        isinstance(cell, str) or not isinstance(cell, Iterable) for cell in value.values()
    )


def _content(path: Path) -> Any:
    """The unpacked bytes of a file, or its table if it is Parquet or Arrow."""
    try:
        content = byte_streams.read_content(path)
        if content.startswith(ZIP):
            content = _unzipped(content, path)
        if content.startswith(PARQUET):
            return _read_parquet(content, path)
        kind = byte_streams.format_of(content)
        if kind == byte_streams.ARROW:
            return _read_feather(content, path)
    except Refused:
        raise
    except DAMAGED as error:
        raise Refused(f"{path} is damaged ({error}); download it again") from None
    if kind and not content.startswith(ZIP):
        raise Refused(f"{path} is not a table but {kind}; save the table as CSV or Parquet")
    return content


def _read_parquet(content: bytes, path: Path) -> Any:
    import pyarrow as pa
    from pyarrow import parquet

    metadata = parquet.read_metadata(pa.BufferReader(content))
    limits.check(limits.COLUMNS, metadata.num_columns, path)
    _check_cells(metadata.num_rows * metadata.num_columns, content, path)
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    unpacked_bytes = sum(group.total_byte_size for group in groups)
    limits.check_unpacked(path, packed=len(content), unpacked=unpacked_bytes)
    return parquet.read_table(pa.BufferReader(content))


def _read_feather(content: bytes, path: Path) -> Any:
    """Reads an Arrow file or stream."""
    import pyarrow as pa

    if content.startswith(b"ARROW1"):
        reader = pa.ipc.open_file(content)
        stream = map(reader.get_batch, range(reader.num_record_batches))
    else:
        reader = stream = pa.ipc.open_stream(content)
    limits.check(limits.COLUMNS, len(reader.schema), path)

    batches = []
    unpacked_bytes = 0
    for batch in stream:
        batch.validate(full=True)
        unpacked_bytes += batch.nbytes
        limits.check_unpacked(path, packed=len(content), unpacked=unpacked_bytes)
        batches.append(batch)
    table = pa.Table.from_batches(batches, reader.schema)
    _check_cells(table.num_rows * table.num_columns, content, path)
    return table


def _check_cells(cells: int, content: bytes, path: Path) -> None:
    if cells > limits.RATIO * len(content):
        limits.check(limits.PARQUET_CELLS, cells, f"{path}, a file of {len(content):,} bytes,")


def _file(
    path: Path, name: str, wanted: Collection[str], *, encoding: str | None, sheet: str | None
) -> Sheet:
    """Reads a file by its content, because many text tables are named .xls."""
    content = _content(path)
    if not isinstance(content, bytes):
        return _arrow(content, name, wanted)
    if not content.strip():
        raise Refused(f"{path} is empty")
    if content.startswith((ZIP, OLD_EXCEL)):
        return workbook.read(content, name, wanted, sheet=sheet)
    if MARKUP_OR_JSON.match(content[:1000]):
        raise Refused(f"{path} is a web page, XML or JSON; save the table as CSV or Parquet")
    return delimited.read(content, name, wanted, encoding=encoding)._replace(is_text=True)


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
            and not SIDE_FILE.match(file)
        ]
        if {"[Content_Types].xml", "mimetype"} & {*names}:
            return content
        if len(names) != 1:
            raise Refused(
                f"{path} has the files {', '.join(names[:5])}; unpack it, and pass one of them"
            )
        content = archive.read(names[0])
        byte_streams.check_filled(content[: limits.MIB], path)
        return content


def _frame(frame: Any, wanted: Collection[str]) -> Sheet:
    """Reads a data frame of pandas, Polars, Arrow or another library that speaks Arrow's protocol."""
    import pyarrow as pa

    try:
        table = pa.table(frame)
    except pa.ArrowInvalid, pa.ArrowTypeError:  # a column of pandas with texts and numbers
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
    if not {*map(same_name, wanted)} <= {*map(same_name, titles(names))}:
        raise Refused(no_column(file, wanted, names))
