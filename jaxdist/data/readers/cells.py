"""A column of a table as it was read: text, numbers, dates, or yes and no."""

import contextlib
import math
import numbers
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal, NamedTuple

import numpy as np

from jaxdist.data.readers.dates import EPOCH, since_epoch
from jaxdist.errors import Refused

Kind = Literal["yes_no", "date", "number", "text"]
# How spreadsheets, databases and statistics programs write that a value is missing.
SIGNS = r"- -- --- . ? #n/a #na #nv #null! #value! #wert! #div/0! #ref!"
WORDS = r"n/a na nan <na> nat null none nil missing (null) (blank) \n k.a."
MISSING = {"", "k. a.", *SIGNS.split(), *WORDS.split()}
MANY_TEXTS = 1000  # A column with this many distinct strings is first tried as numbers.


class Cells(NamedTuple):
    """The cells of a column.

    Attributes:
      kind: what the file says that they are; in a CSV file everything is text.
      values: float64 [rows], NaN where a cell is missing: days since 1970 for dates, 1 for yes. For text it
        is int32 [rows], the index of each cell's string, and -1 where it is missing.
      texts: the distinct strings.
      decimal: for numbers that were parsed from text, the decimal mark, or empty if it is undetermined.
        Otherwise None.
    """

    kind: Kind
    values: np.ndarray
    texts: Sequence[str] = ()
    decimal: str | None = None

    def missing(self) -> np.ndarray:
        """Which cells are missing: bool [rows]."""
        return self.values < 0 if self.kind == "text" else np.isnan(self.values)


def as_written(texts: Sequence[str], codes: np.ndarray) -> Cells:
    """Makes text cells, unchanged, from the distinct strings and each cell's index (-1 if missing).

    >>> as_written(["North ", " ", "north"], np.array([0, 1, 2, -1]))
    Cells(kind='text', values=array([ 0, -1,  1, -1], dtype=int32), texts=['North ', 'north'], decimal=None)
    """
    kept = [i for i, text in enumerate(texts) if text.replace("\0", " ").strip()]
    new = np.full(len(texts) + 1, -1, np.int32)
    new[kept] = np.arange(len(kept))
    return Cells("text", new[codes], [texts[i] for i in kept])


def from_texts(texts: Sequence[str], codes: np.ndarray) -> Cells:
    """Makes categorical cells from the distinct strings and each cell's index (-1 if missing).

    Strings that differ only in spelling are merged into the most frequent one.

    >>> from_texts(["North ", "", "north", "NORTH"], np.array([0, 1, 2, 2, -1]))
    Cells(kind='text', values=array([ 0, -1,  0,  0, -1], dtype=int32), texts=['north'], decimal=None)
    """
    counts = np.bincount(codes[codes >= 0], minlength=len(texts)).tolist()
    names = [*merged(zip(map(plain, texts), counts, strict=True))]
    places = {spelling(name): place for place, name in enumerate(names)}
    new = [places.get(spelling(text), -1) for text in texts]
    return Cells("text", np.array([*new, -1], np.int32)[codes], names)


def merged(counts: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Sums the counts of nonempty strings over their spellings, keyed by the most frequent spelling.

    >>> merged([("car", 2), ("TV", 1), ("Car.", 1)])
    {'car': 3, 'TV': 1}
    """
    spellings: dict[str, Counter[str]] = {}
    for text, count in counts:
        if text:
            spellings.setdefault(spelling(text), Counter())[text] += count
    return {max(texts, key=texts.__getitem__): texts.total() for texts in spellings.values()}


def plain(text: str) -> str:
    """Normalizes the white space and the Unicode form of a string.

    >>> plain(" New\\u00a0  York\\x00 "), plain("Ｋöln")
    ('New York', 'Köln')
    """
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text)
    return " ".join(text.replace("\0", " ").split())


def spelling(text: str) -> str:
    """A key that all spellings of a string share. Single letters stay distinct from their capitals.

    >>> spelling("North."), spelling("A"), spelling("a")
    ('north', 'A', 'a')
    """
    text = plain(text)
    return text if len(text) < 2 else text.casefold().rstrip(".") or text


def from_arrow(column: Any, where: str) -> Cells:
    """Converts an Arrow column, from Parquet or a data frame, to `Cells`.

    Raises:
      Refused: the column holds lists or other values that are not cells; `where` names it.
    """
    import pyarrow as pa
    import pyarrow.compute as pc

    kind = column.type
    if pa.types.is_dictionary(kind):
        column = column.cast(kind.value_type)
        kind = column.type
    if pa.types.is_boolean(kind) or pa.types.is_integer(kind) or pa.types.is_floating(kind):
        whole = column.cast(pa.float64(), safe=False)
        return Cells("yes_no" if pa.types.is_boolean(kind) else "number", _floats(whole))
    if pa.types.is_decimal(kind):
        return Cells("number", _floats(column.cast(pa.float64())))
    if pa.types.is_timestamp(kind) or pa.types.is_date(kind):
        micros = column.cast(pa.timestamp("us", tz=getattr(kind, "tz", None)), safe=False)
        return Cells("date", _days(micros))
    if pa.types.is_duration(kind):
        return Cells("date", _days(column.cast(pa.duration("us"), safe=False)))
    if pa.types.is_null(kind):
        return Cells("number", np.full(len(column), np.nan))
    if not (
        pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_string_view(kind)
    ):
        raise Refused(
            f"{where} holds values of type {kind}: expected numbers, text or dates; write drop=[...]"
        )
    # The column is made one chunk, because unifying the strings of many chunks takes a hundred times as long.
    whole = column.cast(pa.large_string()).combine_chunks()
    pieces = whole.chunks if isinstance(whole, pa.ChunkedArray) else [whole]
    chunk = pc.call_function("dictionary_encode", [pa.concat_arrays(pieces)])
    codes = chunk.indices.fill_null(-1).to_numpy(zero_copy_only=False)
    if len(chunk.dictionary) > MANY_TEXTS and (quick := _plain_cells(chunk.dictionary)) is not None:
        return quick._replace(values=np.append(quick.values, np.nan)[codes])
    return as_written(chunk.dictionary.to_pylist(), codes)


def from_objects(values: Sequence[Any], where: str) -> Cells:
    """Converts Python values, from a spreadsheet or JSON, to `Cells`.

    Raises:
      Refused: a value is a list or another object that is not a cell; `where` names the column.

    >>> from_objects([1, None, 2.5], "income").values.tolist(), from_objects([True, ""], "ill").kind
    ([1.0, nan, 2.5], 'yes_no')
    """
    pairs = [_cell(value, where) for value in values]
    kinds: set[Kind] = {kind for kind, _ in pairs if kind}
    if len(kinds) == 1 and kinds != {"text"}:
        values = [math.nan if kind is None else value for kind, value in pairs]
        return Cells(kinds.pop(), np.array(values, np.float64))
    if not kinds:
        return Cells("number", np.full(len(pairs), np.nan))
    texts = ["" if kind is None else _as_text(kind, value) for kind, value in pairs]
    numbers_of = {text: number for number, text in enumerate(dict.fromkeys(texts))}
    return as_written([*numbers_of], np.array([numbers_of[text] for text in texts], int))


def _plain_cells(texts: Any) -> Cells | None:
    """Parses numbers or dates in machine format all at once; None if some need the slower reader.

    Args:
      texts: an Arrow array.
    """
    import pyarrow as pa
    import pyarrow.compute as pc

    def matches(pattern: str) -> Any:
        options = pc.MatchSubstringOptions(pattern)
        return pc.call_function("match_substring_regex", [texts], options)

    def some(pattern: str) -> bool:
        return bool(pc.call_function("any", [matches(pattern)]).as_py())

    def every(pattern: str) -> bool:
        return bool(pc.call_function("all", [matches(pattern)]).as_py())

    small = pc.call_function("utf8_lower", [texts])
    missing = pc.call_function(
        "is_in", [small], pc.SetLookupOptions(pa.array([*MISSING], small.type))
    )
    texts = pc.call_function("if_else", [missing, pa.scalar(None, texts.type), texts])
    for mark, other in ((".", ","), (",", ".")):
        whole = rf"(\d+|[1-9]\d{{0,2}}(\{other}\d{{3}})+)"
        number = rf"^[+-]?({whole}(\{mark}\d*)?|\{mark}\d+)(e[+-]\d+)?$"
        # 0.5, .5, 1234.5, 1.5 and 1.2345 show that a point is the decimal mark, but 1.234 does not.
        telling = (
            rf"^[+-]?(0?|\d{{4,}}|.*\{other}\d{{3}})\{mark}\d|\{mark}(\d{{1,2}}|\d{{4,}})(e|$)"
        )
        tells = some(telling)
        if (tells or not some(r"[.,]")) and not some(r"^[+-]?0\d") and every(number):
            for sign, new in ((other, ""), (mark, ".")):
                options = pc.ReplaceSubstringOptions(sign, new)
                texts = pc.call_function("replace_substring", [texts], options)
            return Cells("number", _floats(texts.cast(pa.float64())), (), mark if tells else "")
    with contextlib.suppress(pa.ArrowInvalid):
        return Cells("date", _days(texts.cast(pa.timestamp("us"))))
    return None


def _days(moments: Any) -> np.ndarray:
    """Converts an Arrow array of microseconds to days (since 1970, for timestamps)."""
    import pyarrow as pa

    whole = moments.cast(pa.int64())
    return _floats(whole.cast(pa.float64(), safe=False)) / 86_400e6


def _cell(value: Any, where: str) -> tuple[Kind | None, Any]:
    """The kind and the value of a cell. A missing cell has no kind."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or str(value) in ("", "nan", "NaT", "<NA>"):
        return None, None
    match value:
        case str():
            return "text", value
        case bool():
            return "yes_no", float(value)
        case numbers.Real() | Decimal():
            return "number", float(value)
        case datetime():
            return "date", since_epoch(value)
        case date():
            return "date", since_epoch(datetime(value.year, value.month, value.day))
        case time():
            return "date", since_epoch(datetime.combine(EPOCH, value.replace(tzinfo=None)))
        case timedelta():
            return "date", value / timedelta(days=1)
    raise Refused(
        f"{where} holds {str(value)[:40]!r}, a {type(value).__name__}: expected numbers, text or dates; "
        "write drop=[...] to leave the column out"
    )


def is_cell(value: Any) -> bool:
    """Whether a value is missing, a string, a number or a time, and not a list or another object."""
    return value is None or isinstance(
        value, str | numbers.Real | Decimal | date | time | timedelta
    )


def cell_text(value: Any, where: str) -> str:
    """A value of a spreadsheet as text; empty if it is missing."""
    if not is_cell(value) or value in (math.inf, -math.inf):
        return str(value)
    kind, value = _cell(value, where)
    return "" if kind is None else _as_text(kind, value)


def _as_text(kind: Kind, value: Any) -> str:
    """Formats a value of a mixed column so that it is parsed in the same way in every locale."""
    if kind == "text":
        return value
    if kind == "yes_no":
        return "yes" if value else "no"
    if kind == "date":
        return (datetime(1970, 1, 1) + timedelta(days=value)).isoformat()
    return number_as_text(value)


def number_as_text(value: float) -> str:
    """Formats a number without a decimal mark, since locales disagree on that mark.

    >>> number_as_text(12.0), number_as_text(2.5)
    ('12', '25e-1')
    """
    if value.is_integer():
        return str(int(value))
    sign, digits, exponent = Decimal(repr(value)).as_tuple()
    return f"{'-' * sign}{''.join(map(str, digits))}e{exponent}"


def _floats(column: Any) -> np.ndarray:
    return column.fill_null(math.nan).to_numpy()
