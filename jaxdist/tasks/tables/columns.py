"""The encoding of a table's columns as model inputs, which is kept to encode new rows the same way."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers import table_files as files
from jaxdist.data.readers.cells import Cells, Kind, spelling
from jaxdist.data.readers.dates import day
from jaxdist.data.readers.numerals import numeral
from jaxdist.data.readers.sheet import Sheet, finder, no_column
from jaxdist.data.readers.type_inference import (
    CODE,
    EXPONENT,
    TRUTH,
    Column,
    Locale,
    Place,
    as_text,
    infer_types,
    value_of,
    yes_or_no,
)
from jaxdist.errors import Refused
from jaxdist.tasks.tables.joined import WORDS, cells_as, same_unit

# Inputs are clipped to this many standard deviations, so that a typo in one cell decides nothing.
FARTHEST = 10.0


class Feature(NamedTuple):
    """How the cells of a column become inputs of a model.

    Attributes:
      name: the name of the column.
      kind: the type of its cells.
      mean: the mean of the training rows; dates are days since 1970, and yes is 1.
      deviation: the standard deviation of the training rows.
      texts: the categories, of which each has an input.
      missing: whether an input says that the cell is missing.
      unit: the unit of the numbers; empty: none.
    """

    name: str
    kind: Kind
    mean: float = 0.0
    deviation: float = 1.0
    texts: tuple[str, ...] = ()
    missing: bool = False
    unit: str = ""

    def inputs(self) -> list[str]:
        """The names of the inputs."""
        names = (
            [f"{self.name}: {text}" for text in self.texts] if self.kind == "text" else [self.name]
        )
        return [*names, *[f"{self.name} is missing"] * self.missing]


class Columns(NamedTuple):
    """Turns the rows of a table into the inputs of a model, as its training rows were.

    A number, a date or a yes/no value becomes its distance from the mean in standard deviations, at most 10.
    A category is one-hot encoded; all its inputs are 0 if it did not occur in training. The inputs of a
    missing value are 0 too, and an additional input is 1 if the column had missing values in training.

    Attributes:
      described: how each column becomes inputs.
      style: how the training files were written, for new rows that are ambiguous.
      missing: further texts that mark a missing value.

    Example:
      >>> age, use = Feature("age", "number", 40.0, 10.0), Feature("use", "text", texts=("car", "TV"))
      >>> columns = Columns((age, use))
      >>> columns.features([{"age": "45", "use": "TV"}, {"age": None, "use": "boat"}]).tolist()
      [[0.5, 0.0, 1.0], [0.0, 0.0, 0.0]]
      >>> Columns.from_json(columns.to_json()) == columns
      True
    """

    described: tuple[Feature, ...]
    style: Locale = Locale()
    missing: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the inputs."""
        return tuple(name for feature in self.described for name in feature.inputs())

    def features(
        self, rows: Any, *, encoding: str | None = None, sheet: str | None = None
    ) -> np.ndarray:
        """The inputs of some rows: float32 [rows, inputs].

        Args:
          rows: a row as a dict, a list of them, a data frame, or files of any kind that training accepts.
          encoding: see `jd.tasks.table`.
          sheet: see `jd.tasks.table`.

        Raises:
          Refused: a column is missing, or a cell is not of the kind that it was in training.
        """
        names = [x.name for x in self.described]
        return self.of_sheets(files.read(rows, names, encoding=encoding, sheet=sheet))

    def of_sheets(self, sheets: Sequence[Sheet]) -> np.ndarray:
        """The inputs of the rows of files that were read; see `features`."""
        made = []
        for read in sheets:
            find = finder(read.columns)
            if missing := [x.name for x in self.described if find(x.name) is None]:
                raise Refused(no_column(read.name, missing, [*read.columns]))
            used = {x.name: read.columns[find(x.name) or ""] for x in self.described}
            read_as, _ = infer_types(used, read.place, style=self.style, missing=self.missing)
            known = {x.name: _as_trained(read_as[x.name], x, read.place) for x in self.described}
            made.append(self.encode(known))
        return np.concatenate(made)

    def encode(self, cells: Mapping[str, Cells]) -> np.ndarray:
        """The inputs of cells that are of the right kinds: float32 [rows, inputs]."""
        rows = max((len(column.values) for column in cells.values()), default=0)
        made = np.zeros((rows, len(self.names)), np.float32)
        start = 0
        for feature in self.described:
            column, width = cells[feature.name], len(feature.inputs())
            missing = column.missing()
            if feature.kind == "text":
                place = np.array([*_places(column.texts, feature.texts), -1])[column.values]
                known = np.flatnonzero(place >= 0)
                made[known, start + place[known]] = 1
            else:
                distance = np.where(missing, 0, column.values - feature.mean) / feature.deviation
                made[:, start] = np.clip(distance, -FARTHEST, FARTHEST)
            if feature.missing:
                made[:, start + width - 1] = missing
            start += width
        return made

    def to_json(self) -> dict[str, Any]:
        """The same as a JSON-serializable dict."""
        return {
            "described": [feature._asdict() for feature in self.described],
            "style": self.style._asdict(),
            "missing": [*self.missing],
        }

    @classmethod
    def from_json(cls, made: Mapping[str, Any]) -> Columns:
        """Reads what `to_json` has written."""
        features = (Feature(**{**x, "texts": tuple(x["texts"])}) for x in made["described"])
        return cls(tuple(features), Locale(**made["style"]), tuple(made["missing"]))


def _places(texts: Sequence[str], categories: Sequence[str]) -> list[int]:
    """The index of each string among the categories, or -1 if it is not among them.

    >>> _places(["Car.", "12.0", "True", "boat"], ["car", "12", "yes"])
    [0, 1, 2, -1]
    """
    places = {spelling(text): i for i, text in enumerate(categories)}
    read = [value_of(text) for text in categories]
    values = {x: i for i, x in enumerate(read) if x is not None and read.count(x) == 1}

    def place(text: str) -> int:
        near = places.get(spelling(text))
        if near is None and values and (value := value_of(text)) is not None:
            near = values.get(value)
        return -1 if near is None else near

    return [*map(place, texts)]


def _as_trained(column: Column, feature: Feature, place: Place) -> Cells:
    """Converts a column of new rows to the type that it had in training."""
    if feature.kind == "text":
        return as_text(column.cells)
    if feature.kind == "yes_no" and (values := yes_or_no(column.cells)) is not None:
        return Cells("yes_no", values)
    alike = same_unit(feature.unit, column.unit)
    if column.cells.missing().all() or (feature.kind in column.kinds and alike):
        return cells_as(column, feature.kind)
    texts = as_text(column.cells)
    # If each cell would fit by itself, the first one that is written differently is named.
    forms = [_form(text, feature) for text in texts.texts]
    odd = None if None in forms else next((x for x in forms if x != forms[0]), forms[0])
    row = int(np.argmax(texts.values == forms.index(odd)))
    text = texts.texts[texts.values[row]]
    unit = f" in {feature.unit}" if feature.unit else ""
    raise Refused(
        f"{place(row)}: {feature.name} holds {text!r}: expected {WORDS[feature.kind]}{unit}, as in training"
    )


def _form(text: str, feature: Feature) -> str | None:
    """The unit of a cell; None if it cannot be a value of this column."""
    if feature.kind != "number":
        return "" if (day(text) if feature.kind == "date" else text.casefold() in TRUTH) else None
    number = None if CODE.fullmatch(text) or EXPONENT.fullmatch(text) else numeral(text)
    return number.unit if number and same_unit(feature.unit, number.unit) else None
