"""Groups the rows of a table by the column that identifies a person, who is then one record."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.data.readers.cells import MISSING, plain
from jaxdist.data.readers.sheet import Sheet, finder, no_column
from jaxdist.errors import Refused
from jaxdist.execution.loss.mixed_precision import keep_targets
from jaxdist.tasks.tables.schema import PersonColumn
from jaxdist.type_aliases import Params

NUMBER = re.compile(r"[+-]?\d+(\.\d*)?", re.ASCII)
THOUSANDS = re.compile(r"\d{1,3}(,\d{3})+", re.ASCII)
ROUNDED = re.compile(r"\d([.,]\d{1,5})?e\+\d\d", re.ASCII)  # How a spreadsheet saves a long number.
PLACEHOLDERS = {"unknown", "anonymous"}
EXACT = 2**53  # Tables are read as float64, which rounds larger whole numbers.


class Persons(NamedTuple):
    """The training rows of each person.

    Attributes:
      column: the declaration in the schema.
      rows: the indices of the rows, sorted by person.
      starts: for each person, the position of the first row in `rows`.
      counts: the number of rows of each person.
    """

    column: PersonColumn
    rows: np.ndarray
    starts: np.ndarray
    counts: np.ndarray


def identify_persons(sheets: Sequence[Sheet], name: str, missing: Sequence[str]) -> np.ndarray:
    """Numbers the person of each row. Case and leading zeros do not count, because files differ in them."""
    marks = MISSING | PLACEHOLDERS | {plain(text).casefold() for text in missing}
    missing_keys = {_normalize(text) for text in marks}
    numbers: dict[str | float, int] = {}
    persons = []
    for sheet in sheets:
        keys, codes = _list_identifiers(sheet, name)
        known = [
            -1 if key in missing_keys else numbers.setdefault(key, len(numbers)) for key in keys
        ]
        of_rows = np.array([*known, -1])[codes]
        if (of_rows < 0).any():
            raise Refused(
                f"{sheet.place(int(of_rows.argmin()))}: {name} is missing, so the row belongs to no "
                "person; fill it in, or remove the row"
            )
        persons.append(of_rows)
    return np.concatenate(persons)


def _list_identifiers(sheet: Sheet, name: str) -> tuple[list[str | float], np.ndarray]:
    """The distinct identifiers of a table, and the index of each row's; -1 if it has none."""
    column = finder(sheet.columns)(name)
    if column is None:
        raise Refused(no_column(sheet.name, [name], list(sheet.columns)))
    cells = sheet.columns[column]
    if cells.kind == "text":
        keys = [_normalize(text) for text in cells.texts]
        codes = cells.values
    else:
        values, codes = np.unique(cells.values, return_inverse=True)
        keys = values.tolist()
    if any(isinstance(key, float) and abs(key) >= EXACT for key in keys):
        raise Refused(
            f"{sheet.name}: {name} has numbers of 16 or more digits, which are rounded when they are read; "
            "put a letter before each"
        )
    for key in keys:
        if isinstance(key, str) and ROUNDED.fullmatch(key):
            raise Refused(
                f"{sheet.name}: {name} has {key.upper()}, which a spreadsheet has rounded, so that persons "
                "are mixed up; export the column again as text"
            )
    return keys, np.where(cells.missing(), -1, codes)


def _normalize(identifier: str) -> str | float:
    text = plain(identifier).casefold()
    # Spreadsheets mark a text of digits as '007 or ="007".
    text = text.removeprefix("=").strip("'\"")
    if THOUSANDS.fullmatch(text):
        text = text.replace(",", "")
    return float(text) if NUMBER.fullmatch(text) else text


def group_rows(column: PersonColumn, persons: np.ndarray, rows: np.ndarray) -> Persons:
    """Groups some rows by the result of `identify_persons`."""
    rows = rows[np.argsort(persons[rows], kind="stable")]
    _, starts, counts = np.unique(persons[rows], return_index=True, return_counts=True)
    return Persons(column, rows, starts, counts)


def read_persons(
    persons: Persons,
    examples: Mapping[str, np.ndarray],
    indices: np.ndarray,
    generator: np.random.Generator,
) -> dict[str, np.ndarray]:
    """Leaves `[persons, rows, ...]`, whose `weight` makes a person's loss the mean over the own rows.

    The shape comes from the schema, and not from the data. Of a person with more rows, some are drawn.
    """
    size = persons.column.rows
    counts = persons.counts[indices, None]
    positions = np.minimum(np.arange(size), counts - 1)
    for place in np.flatnonzero(counts > size):
        positions[place] = generator.choice(counts[place, 0], size, replace=False)

    rows = persons.rows[persons.starts[indices, None] + positions]
    weight = (np.arange(size) < counts) * size / np.minimum(counts, size)
    return {name: x[rows] for name, x in examples.items()} | {"weight": weight.astype(np.float32)}


def make_person_loss(row_loss: Callable[..., Any]) -> Callable[..., Any]:
    """Turns a weighted mean over rows into the loss of a result of `read_persons`."""

    @keep_targets("label", "weight")
    def loss_fn(params: Params, batch: Any, key: jax.Array) -> Any:
        return row_loss(params, jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), batch), key)

    return loss_fn
