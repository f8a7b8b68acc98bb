"""Checks the files of a training table for copies, test tables and partition columns that are not read."""

import os
from collections import Counter
from collections.abc import Collection, Sequence

import numpy as np

from jaxdist.readers import data_folders, table_folders
from jaxdist.readers.file_search import list_names
from jaxdist.readers.sheet import Sheet, finder
from jaxdist.result_warnings import warn
from jaxdist.tasks import overlap

FEWEST_FOR_COPY = 10  # Tables with fewer distinct rows may be equal by chance.


def warn_of_copies(sheets: Sequence[Sheet], columns: Sequence[np.ndarray]) -> None:
    """Warns of files with the same rows; each of `columns` has the values of all tables in their order."""
    sizes = Counter(sheet.rows for sheet in sheets)
    ends = np.cumsum([sheet.rows for sheet in sheets])
    originals: dict[int, Sheet] = {}
    copies = []
    for sheet, end in zip(sheets, ends, strict=True):
        if not sheet.path or sizes[sheet.rows] == 1:
            continue
        hashes = overlap.hash_rows(columns, np.arange(end - sheet.rows, end))
        original = originals.setdefault(hash(tuple(sorted(hashes))), sheet)
        if original.path != sheet.path and len(set(hashes)) >= FEWEST_FOR_COPY:
            copies.append(f"{sheet.name} has the same rows as {original.name}")
    if copies:
        warn(
            f"{list_names(copies, 3)}, so these rows count twice, and the test metrics may be too good; "
            "name only one of the copies"
        )


def warn_of_test_tables(sheets: Sequence[Sheet], named_files: Collection[str]) -> None:
    """Warns of test tables that a folder or a pattern has mixed with the training tables."""
    paths = [sheet.path for sheet in sheets if sheet.path]
    if not paths:
        return

    root = os.path.commonpath(paths)
    held_out = [x for x in paths if table_folders.is_held_out(os.path.relpath(x, root))]
    names = [os.path.relpath(x, root) for x in held_out if x not in named_files]
    if names and len(held_out) < len(paths):
        warn(
            f"files that are named like test or validation data are trained on: {list_names(names, 5)}; "
            "name only the training files, or list these files by name if you mean to train on them"
        )


def warn_of_unread_partitions(sheets: Sequence[Sheet]) -> None:
    """Warns of columns that are only in the names of folders which a pattern or a list has passed over."""
    columns = data_folders.find_partition_columns([sheet.path for sheet in sheets if sheet.path])
    unread = [name for name in columns if finder(sheets[0].columns)(name) is None]
    if unread:
        warn(
            f"the partition columns {unread}, which are in the names of folders, are not read; name the "
            f"folder above them without a pattern, or write categories={unread} or drop={unread}"
        )
