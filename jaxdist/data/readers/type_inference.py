"""Infers the type of a text column: numbers or dates in any locale, booleans, or plain text."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.cells import MISSING, Cells, Kind, from_texts, number_as_text, plain
from jaxdist.data.readers.dates import day, short_years_first
from jaxdist.data.readers.numerals import Numeral, numeral
from jaxdist.errors import Refused

YES_NO = (
    "yes no; y n; true false; t f; 1 0; ja nein; j n; ja nee; oui non; o n; vrai faux; si no; sí no; s n; "
    "verdadero falso; sì no; vero falso; sim não; sim nao; verdadeiro falso; wahr falsch; waar onwaar; "
    "tak nie; prawda fałsz; ano ne; да нет; evet hayır; on off"
)
PAIRS = [pair.split() for pair in YES_NO.split(";")]
TRUTH = {word: float(word == yes) for yes, no in PAIRS for word in (yes, no)}
CODE = re.compile(r"0\d+")  # numbers do not begin with zeros, but postal codes do
# Programs write 1e+05, so 1E05 is more likely a room number. Excel writes " -   " for 0 in amounts of money.
EXPONENT, DASH = re.compile(r"\d+[eE]\d+"), re.compile(r"\s[^\w\s]?-\s\s+[^\w\s]?\s*")
# These markers of missing values may also name classes: no damage, no party; north and south, new and old.
NAMES, LETTERS = {"none", "nil"}, ({"s", "n"}, {"o", "n"})
MANY = 20  # A column with more distinct numbers is not a list of categories.
MOST_UNITS = 5  # Further words after a number are the rest of a name.
AMBIGUOUS = {
    "number": "its separator may mark decimals or thousands; write decimal='.' or decimal=','",
    "date": "the day or the month may come first; write day_first=True or day_first=False",
}
MIXED = {
    "number": "two different decimal separators are used; write all of them with a point",
    "date": "the day comes first in only one of them; write all dates as 2024-01-31",
}

Place = Callable[[int], str]


class Locale(NamedTuple):
    """The locale of a table. A field is None if the data do not reveal it.

    Attributes:
      decimal: the decimal mark, a point or a comma.
      day_first: whether 01/02/2024 is in February.
    """

    decimal: str | None = None
    day_first: bool | None = None


class Reading(NamedTuple):
    """The distinct strings of a column as numbers or dates, in both locale conventions.

    Attributes:
      first: float64 [texts] with a decimal point, or with the day before the month; NaN where that fails.
      second: the same with a comma, or with the month first.
    """

    first: np.ndarray
    second: np.ndarray

    def fitting(self) -> list[int]:
        """The conventions (0 or 1) in which every string parses."""
        return [way for way in (0, 1) if not np.isnan(self[way]).any()]


class Column(NamedTuple):
    """A column of a file with every type that it can have.

    Attributes:
      cells: as read; texts that mark a missing value are missing.
      kinds: float64 [rows] for each kind that is possible besides text, or why it is ambiguous.
      unit: the unit of its numbers, such as % or €, or empty. None means that they were not parsed from text,
        so their unit is unknown.
      not_text: why its strings are not categories; None if they may be.
      marks: its texts that mark a missing value.
    """

    cells: Cells
    kinds: Mapping[Kind, np.ndarray | Refused]
    unit: str | None = None
    not_text: Refused | None = None
    marks: tuple[str, ...] = ()


def infer_types(
    cells: Mapping[str, Cells],
    place: Place,
    *,
    style: Locale,
    missing: Collection[str] = (),
    label: str = "",
    categories: Collection[str] = (),
) -> tuple[dict[str, Column], Locale]:
    """Infers the possible types of the columns of a file, and its locale.

    If a column is ambiguous, the other columns of the file decide its locale, and then `style` does.

    Args:
      cells: by the name of the column.
      place: the name of a row in messages.
      style: the locale for files that do not reveal theirs.
      missing: further texts that mark a missing value.
      label: the column to predict, of which "none" may be a class.
      categories: the columns to treat as categorical. If the label is among them, "NA" is a class too.

    Example:
      >>> from jaxdist.data.readers.cells import from_objects
      >>> table = {"income": ["1.234", "950"], "rate": ["2,5", "n/a"]}
      >>> cells = {name: from_objects(texts, name) for name, texts in table.items()}
      >>> made, style = infer_types(cells, "row {}".format, style=Locale())
      >>> {name: column.kinds["number"].tolist() for name, column in made.items()}
      {'income': [1234.0, 950.0], 'rate': [2.5, nan]}
      >>> style
      Locale(decimal=',', day_first=None)
    """
    given = {text.casefold() for text in missing}
    present = {name: without_marks(column, missing) for name, column in cells.items()}
    numbers = {
        name: _numbers(column, name, place, name == label) for name, column in present.items()
    }
    dates = {name: _dates(column) for name, column in present.items()}
    plain = {".,".index(column.decimal) for column in present.values() if column.decimal}
    decimal = _convention([reading for reading, *_ in numbers.values()], plain)
    if decimal is None and style.decimal:
        decimal = int(style.decimal == ",")
    day_first = _convention(dates.values())
    if day_first is None and style.day_first is not None:
        day_first = int(not style.day_first)
    made = {}
    for name, column in present.items():
        reading, unit, not_text = numbers[name]
        kinds = _kinds(column, (dates[name], day_first), (reading, decimal), name, place)
        if name == label and {text.casefold() for text in column.texts} in LETTERS:
            kinds = {}
        if name in categories:
            kinds, not_text, column = {}, None, as_names(column)
        if name == label and not kinds:
            words = {x for x in MISSING if x.isalpha()} if name in categories else NAMES
            column = mark_missing(cells[name], MISSING - words | given)
            column = as_names(column) if name in categories else column
        untold = (column.kind != "text" and column.decimal is None) or column.missing().all()
        made[name] = Column(
            column,
            kinds,
            None if untold else unit,
            not_text if not kinds else None,
            _marks(cells[name], column),
        )
    written = Locale(
        None if decimal is None else ".,"[decimal], None if day_first is None else day_first == 0
    )
    return made, written


def without_marks(cells: Cells, missing: Collection[str] = ()) -> Cells:
    """Marks cells as missing if they hold a common marker such as "n/a", or a string in `missing`."""
    return mark_missing(cells, MISSING | {text.casefold() for text in missing})


def _kinds(
    column: Cells,
    dates: tuple[Reading | None, int | None],
    numbers: tuple[Reading | None, int | None],
    name: str,
    place: Place,
) -> dict[Kind, np.ndarray | Refused]:
    """The types that a column can have besides text, given the locale of the file."""
    if column.kind != "text" and (endless := np.isinf(column.values)).any():
        where = place(int(endless.argmax()))
        return {"number": Refused(f"{where}: {name} holds infinity; empty the cell")}
    kinds: dict[Kind, np.ndarray | Refused] = {}
    if (truth := _truth(column)) is not None:
        kinds["yes_no"] = truth
    days, day_first = dates
    if days is not None:
        kinds["date"] = _settled(column, days, day_first, "date", name, place)
        if short_years_first(column.texts):
            kinds["date"] = Refused(
                f"{place(0)}: {name} holds dates such as {column.texts[0]}: the year may come first; write "
                "all dates as 2024-01-31"
            )
    amounts, decimal = numbers
    if amounts is not None:
        kinds["number"] = _settled(column, amounts, decimal, "number", name, place)
    if column.kind != "text":
        kinds[column.kind] = column.values
    return kinds


def common_style(styles: Iterable[Locale]) -> Locale:
    """The locale that all files share. A field is None where they differ.

    >>> common_style([Locale(","), Locale(None, True), Locale(",", False)])
    Locale(decimal=',', day_first=None)
    """
    decimals, orders = ({*values} - {None} for values in zip(*styles, strict=True))
    return Locale(*(values.pop() if len(values) == 1 else None for values in (decimals, orders)))


def as_text(cells: Cells) -> Cells:
    """The cells as text, for a column that is text in other files.

    >>> as_text(Cells("number", np.array([2.0, np.nan, 2.0])))
    Cells(kind='text', values=array([ 0, -1,  0], dtype=int32), texts=['2'], decimal=None)
    """
    if cells.kind == "text":
        return cells
    different, codes = np.unique(cells.values, return_inverse=True)
    codes = np.where(np.isnan(cells.values), -1, codes)
    words = {0.0: "no", 1.0: "yes"} if cells.kind == "yes_no" else {}
    texts = [
        words.get(value) or number_as_text(value)
        for value in different[~np.isnan(different)].tolist()
    ]
    return Cells("text", codes.astype(np.int32), texts)


def as_names(cells: Cells) -> Cells:
    """Converts numeric identifiers to text, undoing the 12.0 that pandas writes for 12 next to NaNs.

    >>> as_names(Cells("text", np.array([0, 1]), ["12.0", "7.0"])).texts
    ['12', '7']
    """
    cells = as_text(cells)
    if not all(re.fullmatch(r"\d+\.0", text) for text in cells.texts):
        return cells
    return cells._replace(texts=[text.removesuffix(".0") for text in cells.texts])


def join_names(columns: Sequence[Cells]) -> Cells:
    """Joins the same column of several tables, as names."""
    texts: list[str] = []
    codes = []
    for cells in map(as_names, columns):
        codes.append(np.where(cells.values < 0, -1, cells.values + len(texts)))
        texts += cells.texts
    return from_texts(texts, np.concatenate(codes))


def mark_missing(cells: Cells, marks: Collection[str]) -> Cells:
    """Marks cells as missing if their text or number is one of `marks`."""
    read = [numeral(mark) for mark in marks if mark[-1:].isdecimal()]
    values = {value for number in read if number for value in number[:2]} - {None}
    if cells.kind == "number":
        absent = np.isin(cells.values, np.array([*values], np.float64))
        return cells._replace(values=np.where(absent, np.nan, cells.values))
    if cells.kind != "text":
        return cells
    texts = cells.texts
    if len({*map(len, texts)}) > 1:  # equal lengths mean that the spaces are only padding
        texts = ["0" if DASH.fullmatch(text) else text for text in texts]
    cells = from_texts(texts, cells.values)
    used = np.bincount(cells.values[cells.values >= 0], minlength=len(cells.texts)) > 0

    def is_mark(text: str) -> bool:
        if text.casefold() in marks or not {*text} - {*"-_="}:
            return True
        return (
            bool(values) and (number := numeral(text)) is not None and bool(values & {*number[:2]})
        )

    kept = [i for i, text in enumerate(cells.texts) if used[i] and not is_mark(text)]
    new = np.full(len(cells.texts) + 1, -1, np.int32)
    new[kept] = np.arange(len(kept))
    return Cells("text", new[cells.values], [cells.texts[i] for i in kept])


def _marks(written: Cells, cells: Cells) -> tuple[str, ...]:
    """Returns the original strings of the cells that were marked as missing."""
    if written.kind != "text" or cells.kind != "text":
        return ()
    codes = np.unique(written.values[cells.missing() & (written.values >= 0)])
    return tuple(plain(written.texts[int(code)]) for code in codes)


def _numbers(
    cells: Cells, name: str, place: Place, is_label: bool
) -> tuple[Reading | None, str, Refused | None]:
    """Parses strings as numbers with a unit, or says why they are neither numbers nor categories."""
    if cells.kind != "text" or not cells.texts or any(map(CODE.fullmatch, cells.texts)):
        return None, "", None
    read = [numeral(text) for text in cells.texts]
    codes = [i for i, text in enumerate(cells.texts) if EXPONENT.fullmatch(text)]
    if codes:
        text = cells.texts[codes[0]]
        mixed = Refused(
            f"{_first(cells, codes[0], place)}: {name} holds {text}, which may be a name or a number: write "
            f"categories=[{name!r}], or {float(text):g}"
        )
        others = [
            None if EXPONENT.fullmatch(x) else y for x, y in zip(cells.texts, read, strict=True)
        ]
        return None, "", mixed if _is_mostly_numeric(cells, others) else None
    # Zero is the same in every unit.
    units = Counter(number.unit for number in read if number and number.point != 0)
    usual = max(units, key=units.__getitem__, default="")
    odd = next(
        (i for i, x in enumerate(read) if x is None or (x.unit != usual and x.point != 0)), None
    )
    if odd is None:
        ways = [np.array([x and x[way] for x in read], np.float64) for way in (0, 1)]
        return Reading(*ways), usual or "", None
    if not _is_mostly_numeric(cells, read):
        return None, "", None
    return (
        None,
        "",
        Refused(
            f"{_first(cells, odd, place)}: {name} holds {cells.texts[odd]!r}, and elsewhere numbers such as "
            f"{next(x.comma if x.point is None else x.point for x in read if x and x.unit == usual):g}: "
            f"write missing=[{cells.texts[odd]!r}] if it marks a missing value"
            + f", or categories=[{name!r}], or drop=[{name!r}]"
            * (not is_label)
        ),
    )


def _is_mostly_numeric(cells: Cells, numerals: Sequence[Numeral | None]) -> bool:
    """Whether most texts, or most cells, are numbers in a few units. Titles and addresses are not."""
    units = dict(Counter(x.unit for x in numerals if x).most_common(MOST_UNITS))
    is_number = np.array([x is not None and x.unit in units for x in numerals])
    is_in_cell = is_number[cells.values[cells.values >= 0]]
    return bool(is_number.sum() > MANY and max(is_number.mean(), is_in_cell.mean()) > 0.5)


def _dates(cells: Cells) -> Reading | None:
    """Parses strings as dates; None if some are not."""
    if cells.kind != "text" or not cells.texts:
        return None
    read = []
    for text in cells.texts:
        if (date := day(text)) is None:
            return None
        read.append(date)
    return Reading(*(np.array([date[way] for date in read], np.float64) for way in (0, 1)))


def _convention(readings: Iterable[Reading | None], known: Collection[int] = ()) -> int | None:
    """Infers a file's convention (0 or 1) from the columns that parse in only one of the two.

    The result is None if they disagree.
    """
    fitting = [reading.fitting() for reading in readings if reading is not None]
    ways = {*known, *(fit[0] for fit in fitting if len(fit) == 1)}
    return ways.pop() if len(ways) == 1 else None


def _settled(
    cells: Cells, reading: Reading, way: int | None, kind: Kind, name: str, place: Place
) -> np.ndarray | Refused:
    """Returns the values in the convention that fits, or an error if none fits or it is ambiguous."""
    fitting = reading.fitting()
    if not fitting:
        odd = [int(np.flatnonzero(np.isnan(values))[0]) for values in reading]
        return Refused(
            f"{_first(cells, odd[0], place)}: {name} holds {cells.texts[odd[0]]}, and {cells.texts[odd[1]]} "
            f"in {_first(cells, odd[1], place)}: {MIXED[kind]}"
        )
    differ = np.flatnonzero(reading.first != reading.second).tolist()
    if len(fitting) == 2 and differ and way is None:
        return Refused(
            f"{_first(cells, differ[0], place)}: {name} holds {cells.texts[differ[0]]}: {AMBIGUOUS[kind]}"
        )
    chosen = reading[way or 0] if len(fitting) == 2 else reading[fitting[0]]
    return np.append(chosen, np.nan)[cells.values]


def _first(cells: Cells, text: int, place: Place) -> str:
    """The location, for messages, of the first cell that holds the string with index `text`."""
    return place(int(np.argmax(cells.values == text)))


def value_of(text: str) -> float | None:
    """A canonical value for strings that mean the same, as 12 and 12.0 do; None for a name.

    >>> value_of("12.0"), value_of("True"), value_of("north")
    (12.0, 1.0, None)
    """
    if (number := numeral(text)) is not None:
        return None if number.unit else number.comma if number.point is None else number.point
    return TRUTH.get(text.casefold()) if len(text) > 1 else None


def yes_or_no(cells: Cells) -> np.ndarray | None:
    """Maps yes to 1 and no to 0, in any language, for a column that is known to be boolean.

    The result is None if it holds other values.

    >>> yes_or_no(Cells("text", np.array([0, 1, -1]), ["Y", "nein"])).tolist()
    [1.0, 0.0, nan]
    """
    if cells.kind != "text":
        return _truth(cells)
    values = [TRUTH.get(text.casefold()) for text in cells.texts]
    return None if None in values else np.array([*values, np.nan], np.float64)[cells.values]


def _truth(cells: Cells) -> np.ndarray | None:
    """Maps yes to 1 and no to 0; None if the cells hold something else."""
    if cells.kind != "text":
        known = cells.values[~np.isnan(cells.values)]
        return cells.values if cells.kind != "date" and np.isin(known, (0, 1)).all() else None
    words = [text.casefold() for text in cells.texts]
    for yes, no in PAIRS:
        # One letter alone may stand for anything.
        if words and {*words} <= {yes, no} and (len({*words}) == 2 or len(words[0]) > 1):
            return np.array([*(float(word == yes) for word in words), np.nan])[cells.values]
    return None
