"""What a model predicts: one of several classes, or a number."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.cells import Cells, merged, spelling
from jaxdist.data.readers.type_inference import MANY
from jaxdist.errors import Refused
from jaxdist.tasks.tables import fitting
from jaxdist.tasks.tables.concealment import FEWEST


class Label(NamedTuple):
    """The column that a model predicts.

    Attributes:
      name: the name of the column.
      classes: the class names; for yes/no labels, no comes first. Empty: the label is a number.
      mean: the mean of the numbers in the training rows.
      deviation: their standard deviation there.
      unit: the unit of the numbers; empty: none.

    Example:
      >>> Label("defaulted", ("no", "yes")).predictions(np.array([2.0, -1.0]))
      [{'defaulted': 'yes', 'probability': 0.881}, {'defaulted': 'no', 'probability': 0.731}]
    """

    name: str
    classes: tuple[str, ...] = ()
    mean: float = 0.0
    deviation: float = 1.0
    unit: str = ""

    def predictions(self, outputs: Any) -> list[dict[str, Any]]:
        """Converts the outputs of the task's `predict` to a label for each row, and its probability.

        Args:
          outputs: the log-odds of the second of two classes, or numbers, [rows]; or logits [rows, classes].
        """
        values = np.asarray(outputs, np.float64)
        if not self.classes:
            return [{self.name: float(f"{value:.6g}")} for value in values.tolist()]
        each = probabilities(values)
        best, shares = each.argmax(-1).tolist(), each.max(-1).tolist()
        return [
            {self.name: self.classes[i], "probability": round(share, 3)}
            for i, share in zip(best, shares, strict=True)
        ]

    def to_json(self) -> dict[str, Any]:
        """The same as a JSON-serializable dict."""
        return {**self._asdict(), "classes": [*self.classes]}

    @classmethod
    def from_json(cls, made: Mapping[str, Any]) -> Label:
        """Reads what `to_json` has written."""
        fields = {name: made[name] for name in cls._fields if name in made}
        return cls(**{**fields, "classes": tuple(made["classes"])})


def probabilities(outputs: Any) -> np.ndarray:
    """Converts logits, or the log-odds of the second of two classes, to probabilities [rows, classes]."""
    values = np.asarray(outputs, np.float64)
    logits = values if values.ndim == 2 else np.stack([np.zeros_like(values), values], -1)
    odds = np.exp(logits - logits.max(-1, keepdims=True))
    return odds / odds.sum(-1, keepdims=True)


def summary(cells: Cells, rows: np.ndarray) -> dict[str, Any]:
    """A site's summary of the label: the training rows of each class, or sums of its numbers."""
    values = cells.values[rows]
    if cells.kind == "text":
        counts = np.bincount(values, minlength=len(cells.texts)).tolist()
        classes = {text: n for text, n in zip(cells.texts, counts, strict=True) if n}
        return {"kind": cells.kind, "classes": classes}
    different, counts = np.unique(values, return_counts=True)
    classes = None
    if len(different) <= MANY and (different == np.round(different)).all():
        classes = {str(int(x)): n for x, n in zip(different.tolist(), counts.tolist(), strict=True)}
    return {**fitting.summary(cells, rows), "classes": classes}


def label(name: str, unit: str, sites: Sequence[dict[str, Any]]) -> Label:
    """Infers the label from all sites' summaries. Strings, and up to 20 distinct integers, are classes.

    Raises:
      Refused: all rows have the same label, or the texts are too many for classes.

    >>> label("ill", "", [summary(Cells("yes_no", np.array([0.0, 1.0])), np.arange(2))]).classes
    ('no', 'yes')
    """
    kind = sites[0]["kind"]
    if kind == "date":
        raise Refused(
            f"{name} holds dates: expected classes or numbers; write the name of another column"
        )
    counts = merged(pair for site in sites for pair in (site["classes"] or {}).items())
    rows = sum(counts.values())
    # Numbers that hardly ever repeat are not classes, if there are enough of them for a mean.
    most = min(MANY, max(2, rows // 2)) if kind == "number" and rows >= FEWEST else MANY
    numbers = kind != "text" and (None in [site["classes"] for site in sites] or len(counts) > most)
    if not numbers and (len(counts) < 2 or len(counts) > max(MANY, rows // 5)):
        shown = ", ".join(sorted(counts)[:3]) or "nothing"
        raise Refused(
            f"{name} holds {len(counts):,} different values in {rows:,} rows, such as {shown}: expected two "
            "or more classes with several rows each, or numbers; write the name of another column"
        )
    if not numbers:
        classes = sorted(counts, key=(str if kind == "text" else int))
        return Label(name, ("no", "yes") if kind == "yes_no" else tuple(classes))
    feature = fitting.feature(name, unit, sites)
    if feature is None:
        raise Refused(
            f"{name} is the same number in all rows, or is present in fewer than five; write the name of "
            "another column"
        )
    return Label(name, (), feature.mean, feature.deviation, unit)


def targets(cells: Cells, label: Label) -> np.ndarray:
    """Returns the training targets [rows]: int32 class indices, or standardized float32 values.

    Where the label is missing, or a class that no training row has, the target is -1 or NaN.
    """
    if not label.classes:
        return ((cells.values - label.mean) / label.deviation).astype(np.float32)
    if cells.kind == "yes_no":
        return np.nan_to_num(cells.values, nan=-1).astype(np.int32)
    places = {spelling(text): place for place, text in enumerate(label.classes)}
    if cells.kind == "text":
        return np.array([*(places.get(spelling(text), -1) for text in cells.texts), -1], np.int32)[
            cells.values
        ]
    different, codes = np.unique(cells.values, return_inverse=True)
    known = [places.get(str(int(x)), -1) if x.is_integer() else -1 for x in different]
    return np.array(known, np.int32)[codes]
