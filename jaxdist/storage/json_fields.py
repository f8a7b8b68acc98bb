"""Checks the types of the fields in JSON that another process has written, and may have damaged."""

from collections.abc import Mapping
from typing import Any

MAX_JSON_INTEGER = 2**53  # Every JSON reader represents integers up to this one exactly.


def has_fields(value: Mapping[str, object], fields: Mapping[str, type]) -> bool:
    """Whether a record has these fields with values of these types; an integer counts as a float.

    >>> has_fields({"step": 7, "time": 9}, {"step": int, "time": float})
    True
    >>> has_fields({"step": "7"}, {"step": int})
    False
    """
    return all(_is_valid(value.get(name), kind) for name, kind in fields.items())


def select_fields(values: Mapping[str, object], fields: Mapping[str, type]) -> dict[str, Any]:
    """Returns those of some optional fields that are present and have the right type."""
    return {
        name: values[name] for name, kind in fields.items() if _is_valid(values.get(name), kind)
    }


def select_numbers(values: object) -> dict[str, float]:
    """Returns the valid numbers of a JSON object. Any other JSON value has none."""
    if not isinstance(values, dict):
        return {}
    return {name: value for name, value in values.items() if _is_valid(value, float)}


def _is_valid(value: object, kind: type) -> bool:
    if kind is str:
        return isinstance(value, str)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    if kind is int and not isinstance(value, int):
        return False
    return 0 <= value <= MAX_JSON_INTEGER
