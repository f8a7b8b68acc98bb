"""What the built-in groups of options share: they reject an option that is changed and has no effect."""

import dataclasses
from collections.abc import Mapping
from typing import Any, Self


class Group:
    """The base of these groups, which are frozen dataclasses."""

    @classmethod
    def _from_options(cls, written: Mapping[str, Any], from_recipe: Mapping[str, Any]) -> Self:
        """Makes the group from the fields that the user has written, and those that a recipe sets."""
        if not from_recipe:
            return cls(**written)

        # A recipe's values become defaults, so its period is no error if the user chooses data parallelism.
        fields = [(name, Any, _freeze(value)) for name, value in from_recipe.items()]
        derived = dataclasses.make_dataclass(
            cls.__name__, fields, bases=(cls,), frozen=True, kw_only=True
        )
        return derived(**written)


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
