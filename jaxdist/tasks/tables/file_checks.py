"""Checks the files of a training table for hidden labels, and for partition columns that are not read."""

from collections.abc import Sequence

import numpy as np

from jaxdist.data.readers import data_folders
from jaxdist.data.readers.cells import Cells
from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn


def check_hidden_labels(sheets: Sequence[Sheet], labels: Cells, *, name: str) -> None:
    """Rejects tables whose labels are all -1, if another has several labels, and none a negative one."""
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
    # If each class has a file of its own, -1 is one of them.
    has_mixed_table = any(len(np.unique(part)) > 1 for part in labeled)
    if has_mixed_table and others[0] >= 0 and placeholder not in others:
        raise Refused(
            f"{name} is -1 in all rows of {list_names(hidden, 3)} and in no other training row, as hidden "
            "labels are; "
            'write missing=["-1"] to leave these rows out; if -1 is a class, put all rows into one table'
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
