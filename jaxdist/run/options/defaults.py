"""The defaults of the built-in groups, which reject an option that differs from them and has no effect."""

import dataclasses
from collections.abc import Mapping
from typing import Any


def is_built_in(hint: Any) -> bool:
    """Whether a type is a group of `jd.options`, or is derived from one."""
    return any(
        base.__module__.startswith(f"{__package__}.") for base in getattr(hint, "__mro__", ())
    )


def replace_defaults(group: type, defaults: Mapping[str, Any]) -> type:
    """Derives a group with other defaults."""
    fields = [(name, Any, _freeze(value)) for name, value in defaults.items()]
    return dataclasses.make_dataclass(
        group.__name__, fields, bases=(group,), frozen=True, kw_only=True
    )


def list_changed_flags(group: Any, *names: str) -> list[str]:
    """The flags of those fields of a group that differ from their defaults; without names, of all fields."""
    flags = []
    for field in dataclasses.fields(group):
        value = _freeze(getattr(group, field.name))
        if value == field.default or (names and field.name not in names):
            continue
        prefix = "--no-" if value is False else "--"
        flags.append(prefix + field.name.replace("_", "-"))
    return flags


def _freeze(value: Any) -> Any:
    """The record of a run stores a tuple as a list, and a recipe may do so too."""
    return tuple(value) if isinstance(value, list) else value
