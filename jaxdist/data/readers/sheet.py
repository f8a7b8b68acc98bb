"""A table as it was read from a file, and its header."""

import difflib
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.cells import Cells, plain
from jaxdist.data.readers.headless import is_number, is_row_of_data
from jaxdist.data.readers.numerals import numeral
from jaxdist.data.readers.type_inference import Place
from jaxdist.errors import Refused

# What pandas calls a column without a name.
UNNAMED = re.compile(r"|Unnamed: \d+|__index_level_\d+__")


class Sheet(NamedTuple):
    """A table of a file.

    Attributes:
      name: the name of the file, and of the sheet if the file has several.
      columns: the cells by the name of the column.
      place: `place(row)` returns where a row stands, for messages.
      left_out: what is not in the columns, and why.
      path: the real path of the file; empty for a table in memory.
      prefix: the folders at the start of `name` that only tell it from other files of the same name.
      is_text: whether the file is a text, whose cells have no types.
    """

    name: str
    columns: Mapping[str, Cells]
    place: Place
    left_out: Mapping[str, str] = MappingProxyType({})
    path: str = ""
    prefix: str = ""
    is_text: bool = False

    @property
    def rows(self) -> int:
        """The number of rows."""
        return max((len(cells.values) for cells in self.columns.values()), default=0)


class Rows(NamedTuple):
    """The cells of a table as they are written, with its header and its titles, if it has any.

    Attributes:
      cells: the cells of each row.
      numbers: the line number at which each row begins.
      separator: the separator of the columns; empty if the file is not text.
      values: the cells of each row with their types; empty if the file is a text.
      stored: the columns of a Parquet file, as arrays of Arrow.
      may_name_rows: see `column_names`.
    """

    cells: list[list[str]]
    numbers: Sequence[int]
    separator: str = ""
    values: Sequence[Sequence[Any]] = ()
    stored: Sequence[Any] = ()
    may_name_rows: bool = False


# Scores how well a candidate parse of a file matches the expected table; 0 means not at all.
Fit = Callable[[Rows], float]


def without_empty_rows(sheet: Sheet) -> Sheet:
    """Drops empty rows, and repeated header rows that come from concatenating files.

    Raises:
      Refused: no rows remain.
    """
    empty = np.ones(sheet.rows, bool)
    for name, cells in sheet.columns.items():
        if empty.any():
            empty &= cells.missing() | _names(name, cells)
    if empty.all():
        raise Refused(f"{sheet.name} has no rows below its header")
    return without_rows(sheet, empty)


def without_rows(sheet: Sheet, left_out: np.ndarray) -> Sheet:
    """The table without some rows, given as bool [rows]."""
    if not left_out.any():
        return sheet
    rows = np.flatnonzero(~left_out)
    columns = {name: x._replace(values=x.values[rows]) for name, x in sheet.columns.items()}
    return sheet._replace(columns=columns, place=lambda row: sheet.place(int(rows[row])))


def _names(name: str, cells: Cells) -> np.ndarray:
    """Which cells hold the name of their column."""
    names = [i for i, text in enumerate(cells.texts) if plain(text) == name]
    return np.isin(cells.values, names) if names else np.zeros(len(cells.values), bool)


def same_name(name: str) -> str:
    """Normalizes a column name, ignoring case, underscores and repeated spaces.

    >>> same_name(" Loan  Amount"), same_name("loan_amount")
    ('loan amount', 'loan amount')
    """
    return plain(name.replace("_", " ")).casefold()


def finder(names: Iterable[str]) -> Callable[[str], str | None]:
    """Returns `find(name)`, which looks up a column by its exact name or else by a unique `same_name`.

    >>> find = finder(["Loan Amount", "bad", "Bad"])
    >>> find("loan_amount"), find("Bad"), find("age")
    ('Loan Amount', 'Bad', None)
    >>> find("BAD")
    Traceback (most recent call last):
    jaxdist.Refused: 'BAD' may be 'bad' or 'Bad': write one of them
    """
    spellings: dict[str, list[str]] = {}
    for name in names:
        spellings.setdefault(same_name(name), []).append(name)

    def find(name: str) -> str | None:
        near = spellings.get(same_name(name), [])
        if name in near or not near:
            return name if near else None
        if len(near) > 1:
            raise Refused(f"{name!r} may be {' or '.join(map(repr, near))}: write one of them")
        return near[0]

    return find


def header_row(rows: Sequence[Sequence[str]], wanted: Collection[str]) -> int | None:
    """The index of the row that names all wanted columns; None if there is none.

    A title may contain their names too, so the header must have more cells than all rows above it. A row
    of data is no header, although one of its values may be a wanted name.

    >>> header_row([["Rating"], [], ["shop", "rating"], ["rating", "5"]], ["rating"])
    2
    >>> header_row([["6", "148", "1"], ["2", "85", "9"]], ["9"]), header_row([["0", "1", "2"]], ["2"])
    (None, 0)
    """
    names = {same_name(name) for name in wanted}
    header = None
    widest = 0
    for number, row in enumerate(rows):
        width = sum(map(bool, row)) + (row[:1] == [""])  # pandas gives its index column no name.
        wider = width > widest if names else width > 2 * widest
        if (
            any(row)
            and (header is None or (wider and numeral(row[0]) is None))
            and names <= {*map(same_name, titles(row))}
            and not (names and is_row_of_data(rows, number, names))
        ):
            header = number
        widest = max(widest, width)
    return header


def column_names(
    rows: Sequence[Sequence[str]], header: int, where: str, *, may_name_rows: bool = False
) -> list[str]:
    """Returns the names of all columns. A nameless column gets an empty string.

    R writes no header above its row names, which then begin every row. They are recognized as the numbers
    from 1 on, or with `may_name_rows` as any strings that all differ.

    Raises:
      Refused: the row names so few columns that it is a title; `where` names it.

    >>> column_names([["age", "income"], ["1", "31", "900"], ["2", "45", "800"]], 0, "line 1")
    ['', 'age', 'income']
    """
    names, below = [*rows[header]], [row for row in rows[header + 1 :] if any(row)]
    if below and all(len(row) == len(names) + 1 for row in below):
        firsts = [row[0] for row in below]
        # A separator at the end of each row also gives one more cell.
        are_names = len({*firsts} - {""}) == len(firsts) and any(row[-1] for row in below)
        if (may_name_rows and are_names) or firsts == [str(i + 1) for i in range(len(firsts))]:
            return ["", *names]
    named = sum(map(bool, names))
    widths = sorted(sum(map(bool, row)) for row in below) or [0]
    width = widths[len(widths) // 2]
    if width >= 2 * named and not (names[:1] == [""] and width == named + 1):
        raise Refused(
            f"{where} names {named} of {width} columns, {', '.join(filter(None, names)):.300}: write a name "
            "above each column"
        )
    if any(cell for row in below for cell in row[len(names) :]):
        return names  # the row with further cells is rejected
    return [*names, *[""] * (max(map(len, below), default=0) - len(names))]


def titles(names: Iterable[str]) -> list[str]:
    """Makes column names unique. A nameless column gets its position, and a repeated name a number.

    >>> titles(["", "age", "age"])
    ['column 1', 'age', 'age 2']
    """
    made: dict[str, None] = {}
    last_numbers: dict[str, int] = {}
    for position, name in enumerate(names, 1):
        title = first = f"column {position}" if UNNAMED.fullmatch(name) else name
        while title in made:
            last_numbers[first] = last_numbers.get(first, 1) + 1
            title = f"{first} {last_numbers[first]}"
        made[title] = None
    return [*made]


def made_of(
    name: str, names: Sequence[str], columns: Sequence[Cells], place: Place, wanted: Collection[str]
) -> Sheet:
    """Builds a `Sheet` from columns and their names in the file.

    Columns of row numbers are left out, and so are columns that are empty and have no name.

    Raises:
      Refused: two columns have the name of a wanted one.
    """
    made: dict[str, Cells] = {}
    left_out = {}
    unique = {same_name(x) for x in wanted}
    for title, given, cells in zip(titles(names), names, columns, strict=True):
        known, unnamed = same_name(title) in unique, UNNAMED.fullmatch(given)
        if not unnamed and title != given and same_name(given) in unique and not known:
            raise Refused(f"{name} has two columns {given!r:.80}: give one another name")
        if unnamed and not known and cells.missing().all():
            continue
        first = title == "column 1" or given.startswith("__")
        if unnamed and not known and first and _number_rows(cells):
            left_out[title] = "numbers of rows"
        else:
            made[title] = cells
    return Sheet(name, made, place, left_out)


def _number_rows(cells: Cells) -> bool:
    """Whether a column looks like a row index: its integers are distinct or mostly count up by one."""
    if cells.kind == "text":
        if not all(map(str.isdecimal, cells.texts)):
            return False
        numbers = np.array([*map(int, cells.texts)], np.float64)
        values = numbers[cells.values[~cells.missing()]]
    else:
        values = cells.values[~cells.missing()]
    whole = cells.kind in ("text", "number") and (values == np.round(values)).all()
    return bool(whole) and (
        len(np.unique(values)) == len(values) or float((np.diff(values) == 1).mean()) > 0.9
    )


def no_column(file: str, wanted: Collection[str], names: Sequence[str]) -> str:
    """The message that names a missing column, and lists those that the file has."""
    known = {same_name(name): name for name in titles(names)}
    missing = next((name for name in wanted if same_name(name) not in known), "")
    has_numbers = sum(map(is_number, names)) > len(names) / 2
    if wanted and (not missing or (is_number(missing) and has_numbers)):
        return (
            f"{file} has no header that names a column {missing or next(iter(wanted))!r}, and its first row "
            "looks like data: write a line with a word for each column above the rows, and give one of these"
        )
    unclaimed = known.keys() - {same_name(name) for name in wanted}
    near = difflib.get_close_matches(same_name(missing), sorted(unclaimed), n=1)
    shown = ", ".join(x[:60] + "..." * (len(x) > 60) for x in [*known.values()][:20]) or "none"
    more = f" and {len(known) - 20} more" if len(known) > 20 else ""
    cure = "; if these are not names, write a line with the names of all columns above them"
    if near:
        cure = f"; write {known[near[0]]!r}"
    elif len(unclaimed) < len(known):
        cure = ""  # Some of the names are right, so this is the header.
    return f"{file} has no column {missing!r}: it has {shown}{more}{cure}"
