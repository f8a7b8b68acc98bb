"""Checks the rows that a user gives as `test=`: they need usable labels, and must not be trained on."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, same_name
from jaxdist.errors import Refused
from jaxdist.tasks import copies, overlap
from jaxdist.tasks.tables.concealment import FEWEST
from jaxdist.tasks.tables.joined import Joined
from jaxdist.tasks.tables.label import Label
from jaxdist.utils.result_warnings import warn

UNKNOWN_SHARE = 0.01  # Of the test rows, fewer may have a class that no training row has.
USE_LABELS = "give test rows with their labels, or none, so that training rows are held out"


def check_label_column(sheets: Sequence[Sheet], label: str) -> None:
    """Rejects a table that has the columns of another one without the label, as competitions publish it."""
    headers = [{*map(same_name, sheet.columns)} for sheet in sheets]
    labeled = [header for header in headers if same_name(label) in header]
    for sheet, header in zip(sheets, headers, strict=True):
        if same_name(label) not in header and any(header < other for other in labeled):
            raise Refused(
                f"{sheet.name} has no column {label!r}, as if the labels were hidden: leave this file out; "
                f"{USE_LABELS}"
            ) from None


def check_rows(joined: Joined, label: str, is_test: np.ndarray) -> None:
    """Rejects test rows without any label."""
    if joined.columns[label].missing()[is_test].all():
        raise Refused(f"{label} is empty in all test rows: {USE_LABELS}")


def mark_tested_rows(joined: Joined, is_test: np.ndarray) -> np.ndarray:
    """Marks the training rows that equal a test row, if there are more than chance explains.

    Raises:
      Refused: that holds for all training rows.
    """
    columns = [cells.values for cells in joined.columns.values()]
    train = overlap.hash_rows(columns, np.flatnonzero(~is_test))
    test = overlap.hash_rows(columns, np.flatnonzero(is_test))
    if not overlap.count_shared_rows(train, test):
        return np.zeros_like(is_test)

    originals = copies.find_equal_rows(columns, len(is_test))
    is_tested = ~is_test & np.isin(originals, originals[is_test])
    found = f"{np.count_nonzero(is_tested):,} training rows are also in the test table"
    if (is_tested | is_test).all():
        raise Refused(
            f"all {found}: give other test rows, or none, so that training rows are held out"
        )
    warn(f"{found}, and are left out")
    return is_tested


def check_targets(joined: Joined, label: Label, targets: np.ndarray, rows: np.ndarray) -> None:
    """Checks that the labels of the test `rows` are classes of the training rows."""
    unknown = rows[targets[rows] < 0] if label.classes else rows[:0]
    if len(unknown):
        problem = (
            f"in {len(unknown):,} of {len(rows):,} test rows, such as {joined.place(int(unknown[0]))}, "
            f"{label.name} is none of the classes of the training rows ({list_names(label.classes, 5)})"
        )
        if len(unknown) == len(rows):
            raise Refused(f"{problem}, as if the labels were hidden: {USE_LABELS}")
        cells = joined.columns[label.name]
        is_hidden = (cells.values[unknown] == -1).all()
        if cells.kind == "text":
            is_hidden = {cells.texts[x] for x in cells.values[unknown]} == {"-1"}
        if len(unknown) >= max(FEWEST, UNKNOWN_SHARE * len(rows)) and not is_hidden:
            raise Refused(
                f"{problem}, and a score without them would be too good: write the classes alike in both "
                "tables, or leave these rows out"
            )
        warn(f"{problem}; the evaluation leaves them out")
