"""Finds how a table writes each class of its label, so that predictions compare equal to the labels."""

import re
from collections import Counter
from collections.abc import Sequence

import numpy as np

from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.tasks.tables.label import Label

LabelValue = bool | int | float | str
INTEGER = re.compile(r"-?(0|[1-9]\d*)")
BOOLEANS = {"false": False, "true": True}


def find_label_values(
    sheets: Sequence[Sheet], label: Label, targets: np.ndarray
) -> tuple[LabelValue, ...]:
    """The most frequent cell of each class, with its type.

    A text file has no types. Its integers, and True and False, get those that pandas gives them.

    Args:
      sheets: the tables as they were read.
      label: what is predicted.
      targets: the class of each row of all tables.
    """
    counts: list[Counter[LabelValue]] = [Counter() for _ in label.classes]
    first_row = 0
    for sheet in sheets:
        cells = sheet.columns[finder(sheet.columns)(label.name) or ""]
        sheet_targets = targets[first_row : first_row + sheet.rows]
        first_row += sheet.rows

        distinct, rows, frequencies = np.unique(cells.values, return_index=True, return_counts=True)
        for cell, row, frequency in zip(distinct.tolist(), rows, frequencies, strict=True):
            if not label.classes or sheet_targets[row] < 0:
                continue
            target = sheet_targets[row]
            if cells.kind == "yes_no":
                value = bool(cell)
            elif cells.kind == "number":
                value = int(cell) if cell.is_integer() else cell
            elif sheet.is_text:
                value = _parse_cell(cells.texts[int(cell)], label, label.classes[target])
            else:
                value = cells.texts[int(cell)]
            counts[target][value] += frequency

    values = [count.most_common(1)[0][0] if count else None for count in counts]
    return _fill_absent_classes(values, label)


def has_integer_classes(label: Label) -> bool:
    """Whether the names of all classes are integers."""
    return all(INTEGER.fullmatch(name) for name in label.classes)


def _parse_cell(text: str, label: Label, class_name: str) -> LabelValue:
    if has_integer_classes(label):
        return int(class_name)
    if label.classes == ("no", "yes"):
        return BOOLEANS.get(text.casefold(), text)
    return text


def _fill_absent_classes(
    values: Sequence[LabelValue | None], label: Label
) -> tuple[LabelValue, ...]:
    """Gives the classes that only other sites have the type of those here.

    >>> _fill_absent_classes([None, 7], Label("grade", ("3", "7")))
    (3, 7)
    """
    types = {type(value) for value in values if value is not None}
    filled = []
    for name, value in zip(label.classes, values, strict=True):
        if value is not None:
            filled.append(value)
        elif types == {bool}:
            filled.append(name == "yes")
        elif types == {int} and has_integer_classes(label):
            filled.append(int(name))
        else:
            filled.append(name)
    return tuple(filled)
