"""Predicts the label of new rows with a trained model."""

from typing import Any, Protocol

from jaxdist.fields.tables.columns import Columns
from jaxdist.fields.tables.label import Label
from jaxdist.reading.meaning import Style


class Model(Protocol):
    """What is needed of a trained model, such as that of `jd.load_model`."""

    @property
    def metadata(self) -> Any:
        """That of the task."""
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
    columns, label = model.metadata["columns"], model.metadata["label"]
    made = Columns.from_json(columns)
    style = Style(
        decimal or made.style.decimal, made.style.day_first if day_first is None else day_first
    )
    inputs = made._replace(style=style).features(rows, encoding=encoding, sheet=sheet)
    return Label.from_json(label).predictions(model.predict(inputs))
