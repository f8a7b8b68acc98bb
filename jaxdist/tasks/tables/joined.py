"""Joins the tables of several files to one, whose columns mean the same everywhere."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.cells import Cells, Kind, from_texts
from jaxdist.data.readers.file_search import list_names
from jaxdist.data.readers.sheet import Sheet, finder, no_column
from jaxdist.data.readers.type_inference import MANY, Column, Place, as_text
from jaxdist.errors import Refused
from jaxdist.tasks.tables.concealment import conceal

# The preferred type of a column that could have several.
ORDER: tuple[Kind, ...] = ("yes_no", "date", "number", "text")
WORDS = {"yes_no": "yes and no", "date": "dates", "number": "numbers", "text": "texts"}

Kinds = Mapping[str, Sequence[Kind]]


class Joined(NamedTuple):
    """The rows of all files.

    Attributes:
      columns: the cells by the name of the column.
      file: int32 [rows], the number of each row's file.
      place: `place(row)` returns where a row stands, for messages.
      marks: for each column the texts that mark a missing value.
    """

    columns: Mapping[str, Cells]
    file: np.ndarray
    place: Place
    marks: Mapping[str, Sequence[str]]


def with_names_of_first(sheets: Sequence[Sheet], *, drop: Collection[str] = ()) -> list[Sheet]:
    """Drops the columns in `drop`, and renames the others to their spelling in the first table.

    Raises:
      Refused: a table lacks a column that another has, or none has a column to drop.
    """
    kept, unknown = [], {*drop}
    for sheet in sheets:
        find = finder([*sheet.columns, *sheet.left_out])
        dropped = {*map(find, drop)}
        unknown -= {name for name in drop if find(name) is not None}
        kept.append({name: x for name, x in sheet.columns.items() if name not in dropped})
    if unknown:
        raise Refused(no_column(sheets[0].name, unknown, [*sheets[0].columns]))
    renamed = []
    for sheet, columns in zip(sheets, kept, strict=True):
        find = finder(columns)
        names = {name: find(name) for name in kept[0]}
        known = {*names.values()}
        # One column must not match both `bad` and `Bad` of the first table.
        lacking = [name for name, x in names.items() if x is None or (x != name and x in names)]
        further = [x for x in columns if x not in known]
        if lacking and further:
            raise Refused(
                f"{sheet.name} has no column {lacking[0]!r}, which {sheets[0].name} has, but it has "
                f"{list_names([*map(repr, further)], 3)}; rename columns that mean the same, or write "
                f"drop={lacking + further} to leave them out"
            )
        for name in lacking or further:
            lacks, has = (sheet, sheets[0]) if lacking else (sheets[0], sheet)
            raise Refused(
                f"{lacks.name} has no column {name!r}, which {has.name} has; write drop=[{name!r}] to leave "
                "it out"
            )
        renamed.append(sheet._replace(columns={x: columns[str(y)] for x, y in names.items()}))
    return renamed


def possible_kinds(column: Column) -> list[Kind]:
    """The possible types of a column: any if it is empty, and not text if it has many numbers."""
    if column.cells.missing().all():
        return [*ORDER]
    kinds: list[Kind] = [kind for kind in ORDER if kind in column.kinds]
    different = len(column.cells.texts) or len(np.unique(column.cells.values))
    return kinds if kinds and different > MANY else [*kinds, "text"]


def common_kinds(files: Sequence[tuple[str, Kinds]]) -> dict[str, Kind]:
    """The type of each column in all files.

    Args:
      files: for each file its name, and the possible kinds by the name of the column.

    Raises:
      Refused: the files have different columns, or a column has numbers in one and texts in another.

    >>> common_kinds([("a.csv", {"age": ["number", "text"]}), ("b.csv", {"age": ["yes_no", "number"]})])
    {'age': 'number'}
    """
    (first, columns), made = files[0], {}
    for other, kinds in files:
        if different := {*columns} ^ {*kinds}:
            of_first = sorted(different & {*columns})
            both = f": {first} has {', '.join(of_first)}" * (0 < len(of_first) < len(different))
            raise Refused(
                f"only one of {first} and {other} has the columns {', '.join(sorted(different))}{both}"
            )
    for name in columns:
        common = [kind for kind in ORDER if all(kind in kinds[name] for _, kinds in files)]
        if not common:
            shown = {WORDS[kinds[name][0]]: file for file, kinds in files}
            raise Refused(
                f"{name} holds {' and '.join(f'{words} in {file}' for words, file in shown.items())}: write "
                "them alike, or missing=[...] for texts that mark a missing value, or "
                f"categories=[{name!r}] if all are categories, or drop=[{name!r}]"
            )
        made[name] = common[0]
    return made


def join(
    sheets: Sequence[Sheet], meanings: Sequence[Mapping[str, Column]], kinds: Mapping[str, Kind]
) -> Joined:
    """Joins tables that have the same columns.

    Args:
      sheets: the tables.
      meanings: the possible types of each table's columns.
      kinds: the chosen types, from `common_kinds`.

    Raises:
      Refused: the cells of a column are ambiguous.
    """
    columns = {}
    for name, kind in kinds.items():
        parts = [cells_as(columns_of[name], kind) for columns_of in meanings]
        if kind == "text":
            offsets = np.cumsum([0, *(len(part.texts) for part in parts)])
            texts = [text for part in parts for text in part.texts]
            codes = [
                np.where(x.values < 0, -1, x.values + start)
                for x, start in zip(parts, offsets, strict=False)
            ]
            columns[name] = from_texts(texts, np.concatenate(codes))
        else:
            columns[name] = Cells(kind, np.concatenate([part.values for part in parts]))
    ends = np.cumsum([sheet.rows for sheet in sheets])

    def place(row: int) -> str:
        file = int(np.searchsorted(ends, row, side="right"))
        return sheets[file].place(int(row - (ends[file - 1] if file else 0)))

    file = np.repeat(np.arange(len(sheets)), [sheet.rows for sheet in sheets])
    marks = {name: sorted({x for each in meanings for x in each[name].marks}) for name in kinds}
    return Joined(columns, file, place, marks)


def cells_as(column: Column, kind: Kind) -> Cells:
    """The cells of a column as one of its possible kinds.

    Raises:
      Refused: their meaning is ambiguous.
    """
    if kind == "text":
        if column.not_text is not None:
            raise column.not_text
        return as_text(column.cells)
    values = column.kinds.get(kind)
    if isinstance(values, Refused):
        raise values
    return Cells(kind, np.full(len(column.cells.values), np.nan) if values is None else values)


def same_unit(first: str | None, second: str | None) -> bool:
    """Whether numbers with these units can be compared: some programs leave out currencies and words.

    >>> same_unit("€", ""), same_unit("%", ""), same_unit("€", "$"), same_unit("k", "")
    (True, False, False, False)
    >>> same_unit("%", None)  # spreadsheets and databases keep 0.5 for 50 %
    True
    """
    if first is None or second is None or conceal(first) == conceal(second):
        return True
    unit = first or second
    return not (first and second) and unit != "%" and not (len(unit) == 1 and unit.isalpha())


def common_unit(name: str, files: Sequence[tuple[str, str | None]]) -> str:
    """The unit of a column of numbers in all files.

    Args:
      name: the name of the column.
      files: for each file its name, and the unit there.

    Raises:
      Refused: the units differ.

    >>> common_unit("price", [("a.csv", ""), ("b.csv", "€"), ("c.xlsx", None)])
    '€'
    """
    places: dict[str | None, str] = {}
    for file, unit in files:
        places.setdefault(unit, file)
    for unit, first in places.items():
        for other, second in places.items():
            if not same_unit(unit, other):
                raise Refused(
                    f"{name} has the unit {unit or 'none'} in {first}, and {other or 'none'} in {second}: "
                    "write the same in all files"
                )
    return next((unit for unit in places if unit), "")
