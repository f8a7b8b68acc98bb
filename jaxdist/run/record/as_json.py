"""Converts the options and fields of an experiment to JSON, to record and compare them."""

import dataclasses
import enum
import math
import os
import sys
from collections.abc import Mapping, Set
from typing import Any

import numpy as np


def as_json(value: object) -> Any:
    """Converts a value to JSON; equal values give equal JSON in every process.

    Functions are represented by their name, and objects without a stable text by the name of their type.

    >>> import pathlib
    >>> as_json({"rates": (0.1, None), "rule": as_json, "where": object(), "to": pathlib.Path("a/b")})
    {'rates': [0.1, None], 'rule': 'as_json', 'where': 'object', 'to': 'a/b'}
    >>> as_json([float("inf"), np.float32(0.5), np.dtype("int8"), {3, 1}, b"ab", 2j])
    ['inf', 0.5, 'int8', [1, 3], "b'ab'", '2j']
    """
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, np.dtype):
        return value.name

    names = _list_fields(value)
    if names:
        value = {name: getattr(value, name) for name in names}
    if isinstance(value, Mapping):
        return {str(as_json(name)): as_json(item) for name, item in value.items()}
    if isinstance(value, Set):
        return sorted(map(as_json, value), key=repr)
    if isinstance(value, tuple | list):
        return [as_json(item) for item in value]

    if not callable(value) and type(value).__module__ in sys.stdlib_module_names:
        has_own_repr = type(value).__repr__ is not object.__repr__
        return repr(value) if has_own_repr else type(value).__name__
    return getattr(value, "__name__", type(value).__name__)


def add_defaults(recorded: Any, value: Any, now: Any) -> Any:
    """Adds the fields that did not exist yet to the JSON that an earlier release recorded.

    A missing field gets its default. If it has no default, it cannot be compared, and gets the present value.
    A field that no longer exists is left out if it was not set.

    Args:
      recorded: the JSON in the record.
      value: the value of this release, with NamedTuples and dataclasses.
      now: its JSON.

    >>> from typing import NamedTuple
    >>> class Options(NamedTuple):
    ...     size: int
    ...     new: int | None = None
    >>> add_defaults({"size": 3, "old": None}, Options(4, 5), {"size": 4, "new": 5})
    {'size': 3, 'new': None}
    """
    if not isinstance(recorded, dict) or not isinstance(now, dict):
        return recorded

    fields = {
        name: add_defaults(item, getattr(value, name, None), now.get(name))
        for name, item in recorded.items()
        if name in now or item
    }
    defaults = _collect_defaults(value)
    for name in now:
        if name not in recorded:
            fields[name] = as_json(defaults[name]) if name in defaults else now[name]
    return fields


def _list_fields(value: object) -> tuple[str, ...]:
    """The fields of a NamedTuple or a dataclass; empty for other values."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return tuple(field.name for field in dataclasses.fields(value))
    return getattr(value, "_fields", ())


def _collect_defaults(value: Any) -> dict[str, Any]:
    """The defaults of the fields of a NamedTuple or a dataclass."""
    if not dataclasses.is_dataclass(value):
        return getattr(value, "_field_defaults", {})
    defaults = {}
    for field in dataclasses.fields(value):
        if field.default is not dataclasses.MISSING:
            defaults[field.name] = field.default
        elif field.default_factory is not dataclasses.MISSING:
            defaults[field.name] = field.default_factory()
    return defaults
