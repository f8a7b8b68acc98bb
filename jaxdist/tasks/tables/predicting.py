"""Predicts the label of new rows with a trained model; the commands and the library share this code."""

import re
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from pathlib import PurePath
from typing import Any, Protocol

import numpy as np

from jaxdist.data.readers import table_files
from jaxdist.data.readers.cells import Cells, plain, spelling
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.data.readers.type_inference import Locale, as_names, without_marks
from jaxdist.errors import Refused
from jaxdist.tasks.tables.columns import FARTHEST, Columns
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.workers import FILE

BATCH = 256
FRACTION = re.compile(r"-?\d+e-\d+")
HeadOf = Callable[[str], Any]


class Model(Protocol):
    """The interface needed of a trained model, such as the one that `jd.load_model` returns."""

    @property
    def metadata(self) -> Any:
        """The metadata of the task."""
        ...

    def predict(self, inputs: Any) -> Any:
        """The outputs for some inputs."""
        ...


def predictions(
    model: Model,
    rows: Any,
    *,
    encoding: str | None = None,
    sheet: str | None = None,
    decimal: str | None = None,
    day_first: bool | None = None,
) -> list[dict[str, Any]]:
    """The label of each new row, and how probable it is if it is a class.

        model = jd.load_model("runs/table")
        jd.data.tables.predictions(model, "new_loans.xlsx")

    The label is the name of the class, a string: "1" for 1, and "yes" for True. For labels that compare
    equal to those of the training data, write `model.predict(rows)`, and `model.predict_proba(rows)` for the
    probability of every class.

    With personal heads, each row is predicted by the head of the worker that it names, as in `jaxdist
    predict`. A row with an unknown category, an unusual value or no head has the entry `"problem"`, too.

    Args:
      model: a model trained on a task of `jd.tasks.table`.
      rows: a row as a dict, a list of them, a data frame, or files as for training.
      encoding: see `jd.tasks.table`.
      sheet: see `jd.tasks.table`.
      decimal: the decimal separator, if both the rows and the training files are ambiguous.
      day_first: whether 01/02/2024 is in February, if both are ambiguous.

    Raises:
      Refused: a column is missing, or a cell is not of the kind that it was in training.
    """
    columns = columns_of(model, decimal=decimal, day_first=day_first)
    label, names = Label.from_json(model.metadata["label"]), [x.name for x in columns.described]
    made = []
    for read in table_files.read(rows, names, encoding=encoding, sheet=sheet):
        if missing := missing_branches(model, read.name, read.columns):
            raise Refused(f"{missing}; write jd.load_model(RUN, worker=...) for one head")
        outputs, remarks = predicted(model, columns, read)
        pairs = zip(label.predictions(outputs), remarks, strict=True)
        made += [row | ({"problem": remark} if remark else {}) for row, remark in pairs]
    return made


def columns_of(model: Model, *, decimal: str | None, day_first: bool | None) -> Columns:
    """The columns of a model, with the user's options for how new files are written."""
    made = Columns.from_json(model.metadata["columns"])
    day_first = made.style.day_first if day_first is None else day_first
    return made._replace(style=Locale(decimal or made.style.decimal, day_first))


def heads_by(model: Model) -> str:
    """The column that selects the head of a row; empty if the model has one head for all rows."""
    is_chosen = getattr(model, "worker", None) is not None and not getattr(model, "head_of", None)
    return "" if is_chosen else model.metadata.get("heads_by") or ""


def missing_branches(model: Model, table: str, names: Iterable[str]) -> str:
    """An error message if a table lacks the column that selects personal heads; otherwise empty."""
    by = heads_by(model)
    is_fine = by in ("", FILE) or finder(names)(by) or getattr(model, "worker", None) is not None
    return "" if is_fine else f"each {by} has its own head, and {table} has no such column"


def predicted(
    model: Model, columns: Columns, sheet: Sheet, head_of: HeadOf | None = None
) -> tuple[list[Any], list[str]]:
    """The output for each row of a table, and what the user should know about it.

    Args:
      model: trained on a task of `jd.tasks.table`.
      columns: the columns that the model was trained on.
      sheet: a table with these columns, and with the column that `heads_by` names.
      head_of: `head_of(worker)` returns that worker's model, or None. The default is `model.head_of`.

    Raises:
      Refused: a column is missing, or a cell is not of the kind that it was in training.
    """
    inputs = columns.of_sheets([sheet])
    remarks: list[list[str]] = [[] for _ in inputs]
    for row, remark in _remarks(sheet, columns, inputs):
        remarks[row].append(remark)
    by, head_of = heads_by(model), head_of or getattr(model, "head_of", None)
    branches = np.array(
        _branches(sheet, by, model.metadata["workers"]) if by else [""] * len(inputs)
    )
    whose = getattr(model, "worker", None)
    instead = "the mean of all heads" if whose is None else f"the head of {whose}"
    is_named = bool(by and finder(sheet.columns)(by))
    outputs: list[Any] = [None] * len(inputs)
    for branch in np.unique(branches).tolist():
        rows = np.flatnonzero(branches == branch)
        head = head_of(branch) if branch and head_of else None
        for row, output in zip(rows, outputs_of(head or model, inputs[rows]), strict=True):
            outputs[row] = output
            if by and not head and (whose is None or is_named or branch):
                remarks[row].append(f"there is no head for its {by}: predicted with {instead}")
    return outputs, ["; ".join(each) for each in remarks]


def outputs_of(model: Any, inputs: np.ndarray) -> list[Any]:
    """Runs a model on all inputs, in batches padded to one size so that it compiles only once."""
    size, outputs = min(BATCH, len(inputs)), []
    for begin in range(0, len(inputs), max(size, 1)):
        rows = np.arange(begin, begin + size).clip(max=len(inputs) - 1)
        outputs += [*np.asarray(model.predict(inputs[rows]), np.float64)]
    return outputs[: len(inputs)]


def shown(cells: Cells, row: int) -> str:
    """A cell that is not missing, for a message."""
    value = cells.values[row].item()
    if cells.kind == "text":
        # A number among the texts of a workbook is held as 25e-1.
        return repr(float(text)) if FRACTION.fullmatch(text := cells.texts[int(value)]) else text
    if cells.kind == "date":
        return f"{datetime(1970, 1, 1) + timedelta(days=value):%Y-%m-%d}"
    return f"{value:.15g}"


def _remarks(sheet: Sheet, columns: Columns, inputs: np.ndarray) -> Iterator[tuple[int, str]]:
    """Yields (row, remark) for unknown categories, outliers, and unexpectedly missing values."""
    begin, find = 0, finder(sheet.columns)
    for feature in columns.described:
        cells = sheet.columns[find(feature.name) or ""]
        missing = without_marks(cells, columns.missing).missing()
        if feature.kind == "text":
            odd = ~inputs[:, begin : begin + len(feature.texts)].any(1)
            why = "is not a category that the model knows: predicted without it"
        else:
            odd = np.abs(inputs[:, begin]) >= FARTHEST
            why = f"is far outside the training data: predicted as {FARTHEST:g} deviations from the mean"
        for row in np.flatnonzero(odd & ~missing).tolist():
            yield row, f"{feature.name} {shown(cells, row)!r} {why}"
        for row in () if feature.missing else np.flatnonzero(missing).tolist():
            yield (
                row,
                f"{feature.name} is missing, which it never was in training: predicted without it",
            )
        begin += len(feature.inputs())


def _branches(sheet: Sheet, by: str, workers: list[str]) -> list[str]:
    """The worker of each row; empty if it has none."""
    known, name = {spelling(name): name for name in workers}, finder(sheet.columns)(by)
    if name is None:
        stem = PurePath(sheet.name).stem if by == FILE else ""
        return [known.get(spelling(stem), "")] * sheet.rows
    cells = as_names(sheet.columns[name])
    names = [*(known.get(spelling(plain(x).replace("/", "-")), "") for x in cells.texts), ""]
    return [names[code] for code in cells.values]
