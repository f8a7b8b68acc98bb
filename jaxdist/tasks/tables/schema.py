"""Reads a schema, which declares the categories and ranges of a table without looking at its rows."""

import datetime
import json
import math
import numbers
import os
import tomllib
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data.readers.cells import MISSING, spelling
from jaxdist.data.readers.numerals import PERCENT
from jaxdist.errors import Refused
from jaxdist.storage.toml_options import check_character, format_key, parse_toml, read_text
from jaxdist.tasks.tables.columns import Feature
from jaxdist.utils.arguments import is_count

# A range is scaled as if its values were spread evenly, so its ends are this many deviations from its middle.
ENDS = math.sqrt(3)
EXAMPLE = 'age = {min = 0, max = 100} or ward = ["north", "south"]'
COLUMN_FIELDS = {"categories", "min", "max", "missing", "unit", "person", "rows"}
PERSON_ROWS = 16
MOST_PERSON_ROWS = 4096


class PersonColumn(NamedTuple):
    """The column that identifies a person, and the most rows of one person in a step."""

    name: str
    rows: int


def features_of(schema: Any) -> list[Feature]:
    """The columns of a schema, sorted by name. It is a dict, or a file of TOML or JSON.

    >>> [x.inputs() for x in features_of({"ward": ["a", "b"], "age": {"min": 0, "max": 99, "missing": True}})]
    [['age', 'age is missing'], ['ward: a', 'ward: b']]
    """
    columns = _read(schema) if isinstance(schema, str | os.PathLike) else schema
    if isinstance(columns, Mapping):
        columns = {name: x for name, x in columns.items() if not _declares_person(x)}
    if not isinstance(columns, Mapping) or len(columns) < 2:
        raise Refused(
            f"schema={schema!r:.80}: expected the label and further columns, such as {EXAMPLE}"
        )
    return sorted(_feature(str(name), x) for name, x in columns.items())


def find_person_column(schema: Any) -> PersonColumn | None:
    """The column that a schema declares as `{person = true}`, if it has one."""
    columns = _read(schema) if isinstance(schema, str | os.PathLike) else schema
    names = [name for name, x in columns.items() if _declares_person(x)]
    if not names:
        return None
    name = names[0]
    if len(names) > 1:
        raise Refused(f"the schema has both {name} and {names[1]} as the person: keep one of them")

    fields = dict(columns[name])
    rows = fields.pop("rows", PERSON_ROWS)
    if fields != {"person": True} or not is_count(rows) or rows > MOST_PERSON_ROWS:
        raise Refused(
            f"the schema has {name} = {columns[name]!r:.80}: write {format_key(str(name))} = "
            f"{{person = true}}, or {{person = true, rows = 50}} with 1 to {MOST_PERSON_ROWS:,} rows in a "
            "step"
        )
    return PersonColumn(str(name), int(rows))


def _declares_person(declared: Any) -> bool:
    return isinstance(declared, Mapping) and "person" in declared


def list_declared_values(schema: Any, feature: Feature) -> tuple[Any, ...]:
    """The categories of a column, in their order, with the types that the schema gives them."""
    if not feature.texts:
        return ()
    columns = _read(schema) if isinstance(schema, str | os.PathLike) else schema
    declared = next(x for name, x in columns.items() if str(name) == feature.name)
    values = declared["categories"] if isinstance(declared, Mapping) else declared
    by_text = dict(zip(_categories(feature.name, values), values, strict=True))
    return tuple(_as_json_value(by_text[text], text) for text in feature.texts)


def _as_json_value(value: Any, text: str) -> Any:
    value = value.item() if isinstance(value, np.generic) else value
    return value if isinstance(value, bool | int | float) else text


def _read(name: str | os.PathLike[str]) -> Any:
    try:
        text = read_text(name)
    except OSError as error:
        raise Refused(f"the schema {name} cannot be read: {error.strerror}") from None
    parse = limits.parsed_json if text.lstrip().startswith("{") else parse_toml
    try:
        entries = parse(text, name)
    except (json.JSONDecodeError, tomllib.TOMLDecodeError) as error:
        check_character(text, error, name)
        raise Refused(
            f"the schema {name} is neither TOML nor JSON ({error}); write lines such as {EXAMPLE}, and put "
            "quotes around a name with spaces"
        ) from None
    return entries["schema"] if _is_table_of_columns(entries.get("schema")) else entries


def _is_table_of_columns(entry: Any) -> bool:
    """Tells the table `[schema]` of a file of options from a column of that name."""
    return isinstance(entry, Mapping) and not entry.keys() <= COLUMN_FIELDS


def _feature(name: str, declared: Any) -> Feature:
    fields = dict(declared) if isinstance(declared, Mapping) else {"categories": declared}
    missing, unit = fields.pop("missing", False), fields.pop("unit", "")
    if isinstance(missing, bool) and isinstance(unit, str):
        if (
            fields.keys() == {"categories"}
            and isinstance(fields["categories"], list | tuple)
            and not unit
        ):
            return Feature(
                name, "text", texts=_categories(name, fields["categories"]), missing=missing
            )
        if fields.keys() == {"min", "max"}:
            (kind, low), (other, high) = _bound(fields["min"]), _bound(fields["max"])
            if kind == other and -math.inf < low < high < math.inf:
                scale = 100 if unit == PERCENT else 1  # A cell of 50 % is read as 0.5.
                middle, deviation = (low + high) / 2 / scale, (high - low) / 2 / ENDS / scale
                return Feature(name, kind, middle, deviation, missing=missing, unit=unit)
    raise Refused(
        f"the schema has {name} = {declared!r:.80}: expected a list of categories, or a min below a max; "
        f"write for example {EXAMPLE}"
    )


def _bound(value: Any) -> tuple[Any, float]:
    """The kind of a number or a date, and its value as a column has it; NaN for anything else."""
    if isinstance(value, numbers.Real):
        return "number", float(value)
    try:
        return "date", (datetime.date.fromisoformat(str(value)) - datetime.date(1970, 1, 1)).days
    except ValueError:
        return "number", math.nan


def _categories(name: str, values: Any) -> tuple[str, ...]:
    texts = tuple(("yes" if x else "no") if isinstance(x, bool) else str(x) for x in values)
    if not texts or len({*map(spelling, texts)}) < len(texts):
        raise Refused(
            f"the schema has {name} = {values!r:.80}: expected categories that differ in more than case"
        )
    if marks := [x for x in texts if x.strip().casefold() in MISSING]:
        raise Refused(
            f"the schema lists {marks[0]!r} in {name}, which is read as a missing value; rename it in the "
            f"table, or, for an input, write {format_key(name)} = {{categories = [...], missing = true}} "
            "without it"
        )
    return texts
