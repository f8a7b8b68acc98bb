"""Checks the rows that a user gives as `test=`: they need usable labels, and must not be trained on."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, same_name
from jaxdist.errors import Refused
from jaxdist.tasks import overlap
from jaxdist.tasks.tables.joined import Joined
from jaxdist.tasks.tables.label import Label
from jaxdist.utils.result_warnings import warn

USE_LABELS = "give test rows with their labels, or none, so that training rows are held out"
FEWEST_FOR_CONSTANT = 10  # Fewer test rows may have one label by chance.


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
    """Rejects test rows without any label, and warns of those that are training rows."""
    if joined.columns[label].missing()[is_test].all():
        raise Refused(f"{label} is empty in all test rows: {USE_LABELS}")
    columns = [cells.values for cells in joined.columns.values()]
    train = overlap.hash_rows(columns, np.flatnonzero(~is_test))
    test = overlap.hash_rows(columns, np.flatnonzero(is_test))
    overlap.warn_of_equal_rows(train, test, name="the test table")


def check_targets(joined: Joined, label: Label, targets: np.ndarray, rows: np.ndarray) -> None:
    """Checks that the labels of the test `rows` are neither unknown classes nor a placeholder."""
    unknown = rows[targets[rows] < 0] if label.classes else rows[:0]
    if len(unknown):
        problem = (
            f"in {len(unknown):,} of {len(rows):,} test rows, such as {joined.place(int(unknown[0]))}, "
            f"{label.name} is none of the classes of the training rows ({list_names(label.classes, 5)})"
        )
        if len(unknown) == len(rows):
            raise Refused(f"{problem}, as if the labels were hidden: {USE_LABELS}")
        warn(f"{problem}; the evaluation leaves them out")
    elif len(rows) >= FEWEST_FOR_CONSTANT and np.ptp(targets[rows]) == 0:
        warn(f"{label.name} is the same in all test rows; if it is a placeholder, {USE_LABELS}")
