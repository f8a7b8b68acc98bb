"""Checks the files of a training table for copies, test tables and partition columns that are not read."""

import math
import os
from collections import Counter
from collections.abc import Collection, Sequence

import numpy as np

from jaxdist.data.readers import data_folders, table_folders
from jaxdist.data.readers.cells import Cells
from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.tasks import overlap
from jaxdist.utils.result_warnings import warn

FEWEST_FOR_COPY = 10  # Tables with fewer distinct rows may be equal by chance.


def warn_of_copies(sheets: Sequence[Sheet], columns: Sequence[np.ndarray]) -> bool:
    """Warns of files with the same rows, and returns whether there are any.

    Each of `columns` has the values of all tables in their order.
    """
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
    return bool(copies)


def warn_of_shared_rows(sheets: Sequence[Sheet], columns: Sequence[np.ndarray]) -> None:
    """Warns if files share more rows than chance explains, which shows in the repeats within each file."""
    if len({sheet.path for sheet in sheets}) < 2:
        return
    ends = np.cumsum([sheet.rows for sheet in sheets])
    sample_size = min(ends[-1], overlap.COMPARED_ROWS)
    sample = np.sort(np.random.default_rng(0).choice(ends[-1], sample_size, replace=False))

    owners: dict[int, Sheet] = {}
    shared = Counter[str]()
    repeats_within = 0
    sizes = []
    for sheet, rows in zip(sheets, np.split(sample, sample.searchsorted(ends[:-1])), strict=True):
        hashes = overlap.hash_rows(columns, rows)
        distinct = dict.fromkeys(hashes)
        sizes.append(len(hashes))
        repeats_within += len(hashes) - len(distinct)
        for row in distinct:
            owner = owners.setdefault(row, sheet)
            if owner.path != sheet.path:
                shared[f"{sheet.name} repeats rows of {owner.name}"] += 1

    pairs_within = sum(math.comb(size, 2) for size in sizes)
    pairs_across = math.comb(sum(sizes), 2) - pairs_within
    # A few repeats are added, because files may have none by luck.
    expected = (repeats_within + 3) * pairs_across / max(pairs_within, 1)
    if shared.total() >= FEWEST_FOR_COPY + 2 * expected:
        findings = [finding for finding, _ in shared.most_common()]
        warn(
            f"{list_names(findings, 3)}, so held-out rows are also trained on, and the test metrics will be "
            "too good; name only files that do not overlap"
        )


def warn_of_hidden_labels(sheets: Sequence[Sheet], labels: Cells, *, name: str) -> None:
    """Warns of tables whose labels are all -1, if the others have several labels and no negative one."""
    values = labels.values
    placeholder = -1
    if labels.kind == "text":
        if "-1" not in labels.texts:
            return
        values = np.where(labels.missing(), np.nan, values)
        placeholder = list(labels.texts).index("-1")

    hidden = []
    labeled = []
    parts = np.split(values, np.cumsum([sheet.rows for sheet in sheets]))[:-1]
    for sheet, part in zip(sheets, parts, strict=True):
        if sheet.rows and (part == placeholder).all():
            hidden.append(sheet.name)
        else:
            labeled.append(part[~np.isnan(part)])
    if not hidden or not labeled:
        return

    others = np.unique(np.concatenate(labeled))
    if len(others) > 1 and others[0] >= 0 and placeholder not in others:
        warn(
            f"{name} is -1 in all rows of {list_names(hidden, 3)} and in no other training row, so the model "
            "learns -1 as a label; if it marks hidden labels, leave these rows out"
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
