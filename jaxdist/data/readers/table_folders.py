"""Chooses the tables among the files below a folder."""

import os
import re
from collections.abc import Collection
from pathlib import Path

from jaxdist.data.readers import data_folders
from jaxdist.data.readers.file_search import SIDE_FILE, list_names
from jaxdist.data.readers.held_out_files import is_held_out, name_file_split
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

TABLE_SUFFIX = re.compile(
    r"\.([ct]sv|parquet|pq|feather|arrow|ipc|xls[xmb]?|ods)(\.(gz|zstd?|bz2|xz|zip))?$",
    re.IGNORECASE,
)


def select_tables(
    folder: Path, names: list[str], *, is_test: bool, test_files: Collection[str]
) -> list[str]:
    """The files to read, in their order; see `table_files.read` for the options."""
    names = [name for name in names if not SIDE_FILE.match(os.path.basename(name))]
    names = data_folders.drop_earlier_saves(folder, names)
    direct = [name for name in names if "/" not in name and not _is_description(name)]
    nested = [name for name in names if "/" in name and not _is_description(name)]
    nested = [name for name in nested if os.path.realpath(folder / name) not in test_files]

    if any("_delta_log" in Path(name).parts for name in nested):
        raise Refused(
            f"{folder} has a Delta Lake table, whose files include deleted rows: pass it as a data frame"
        )

    tables = direct + [name for name in nested if _is_wanted(name, is_test=is_test)]
    tables = tables or nested
    if not tables:
        raise Refused(
            f"{folder} has no files; write files='loans.csv', files='loans/*.csv' or files=frame"
        )

    untested = {x for x in direct + nested if os.path.realpath(folder / x) not in test_files}
    if is_test:
        tables = _select_test_split(tables, direct, nested)
    elif not untested.issuperset(direct):
        split = [name for name in tables if name in untested]
        tables = [name for name in split if not is_held_out(name)] or split or tables

    left_out = sorted(untested - set(tables))
    if is_test:
        left_out = [name for name in left_out if name_file_split(name) != "train"]
    if left_out:
        warn(
            f"{folder}: files that are named like another split, or not like a table, are left out: "
            f"{list_names(left_out, 5)}; to read them, name them or their folder"
        )
    return tables


def _select_test_split(tables: list[str], direct: list[str], nested: list[str]) -> list[str]:
    """The validation tables of a data set's folder, or else its test tables, as for texts."""
    if direct and not any(name_file_split(name) == "train" for name in direct + nested):
        return tables  # This is a folder of test tables, whatever their names are.
    validation = [name for name in tables if name_file_split(name) == "validation"]
    return validation or [name for name in tables if is_held_out(name)] or tables


def _is_description(name: str) -> bool:
    """Whether a file is a README, a backup or the like; license.csv is a table."""
    is_usual = data_folders.NOT_DATA.fullmatch(os.path.basename(name))
    return bool(is_usual) and not TABLE_SUFFIX.search(name)


def _is_wanted(name: str, *, is_test: bool) -> bool:
    other_splits = ("train",) if is_test else ("validation", "test")
    return bool(TABLE_SUFFIX.search(name)) and name_file_split(name) not in other_splits
