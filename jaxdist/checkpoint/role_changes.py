"""Matches the leaves of a stored state with those of a state in which some arrays have another role."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jaxdist.checkpoint.migrations import BEGIN_AT_ZERO, WRAPPED

Name = tuple[str, ...]

_KEY = re.compile(r"\['(.*?)'\]|\[(?:<flat index )?(\d+)>?\]|(\w+)")
# A position in a list, or the dtype of a buffer, does not tell which parameters a leaf belongs to.
_PACKED = re.compile(r"\d+|bool|(b?float|u?int)\d+")
# The fields of a state that hold the arrays of a model themselves, and the role that each stands for.
ROLES = {"params": "trained", "frozen": "frozen", "mutable": "mutable", "personal": "personal"}


class Leaf(NamedTuple):
    """A leaf of a state.

    Attributes:
      name: its path, as a checkpoint has it.
      shape: its shape.
      dtype: the name of its dtype.
      field: its path without wrappers and without that of `array`, such as `("shared", "inner", "0", "mu")`.
      array: the path of the model's array that it belongs to, or None.
    """

    name: str
    shape: list[int]
    dtype: str
    field: Name
    array: str | None

    @property
    def is_value(self) -> bool:
        """Whether it is the array itself, and not a moment or a residual."""
        return self.array is not None and len(self.field) == 2 and self.field[1] in ROLES


def parsed(signature: Sequence[Any], arrays: Mapping[Name, str]) -> list[Leaf]:
    """The leaves of a signature; `arrays` maps each spelling of the path of a model's array to one text.

    >>> parsed([["shared.algorithm.inner[0].mu['a'].w.value", [], "float32"]], {("a", "w"): "a/w"})[0][3:]
    (('shared', 'inner', '0', 'mu'), 'a/w')
    """

    def split(name: str) -> tuple[Name, str | None]:
        keys = tuple(map("".join, _KEY.findall(WRAPPED.sub(r"\1", name))))
        for start in range(2, len(keys)):
            for end in (None, -1) if name.endswith(".value") else (None,):
                if keys[start:end] in arrays:
                    return keys[:start], arrays[keys[start:end]]
        return keys, None

    return [Leaf(name, shape, dtype, *split(name)) for name, shape, dtype in signature]


def roles_in(leaves: Sequence[Leaf]) -> dict[str, str]:
    """The role of each array in a state."""
    roles = {x.array: "trained" for x in leaves if x.array}
    return roles | {x.array: ROLES[x.field[1]] for x in leaves if x.array and x.is_value}


def sources(stored: Sequence[Leaf], wanted: Sequence[Leaf]) -> list[Leaf | None] | None:
    """For each wanted leaf the stored one that it continues, or None if it starts from scratch.

    The result is None if no role has changed, or if the states also differ in another way.
    """
    before, after = roles_in(stored), roles_in(wanted)
    same = {array for array, role in before.items() if after.get(array) == role}
    known = {(x.field, x.array): x for x in stored}

    def of_unchanged(leaves: Sequence[Leaf]) -> set[Any]:
        kept = (x for x in leaves if not re.fullmatch(BEGIN_AT_ZERO, ".".join(x.field)))
        return {(x.field, x.array) for x in kept if x.array in same}

    is_ambiguous = len(known) < len(stored)
    if same == before.keys() or after.keys() - before.keys() or is_ambiguous:
        return None
    if of_unchanged(stored) != of_unchanged(wanted):
        return None

    def source(leaf: Leaf) -> Leaf | None:
        if leaf.array in same:
            return known.get((leaf.field, leaf.array))
        is_scalar = len(leaf.shape) == (leaf.field[0] == "local")
        if leaf.array is None and not is_scalar and any(map(_PACKED.fullmatch, leaf.field[-2:])):
            return None
        candidates = (known.get((field, leaf.array)) for field in _earlier_fields(leaf))
        return next((x for x in candidates if x and _fits(x, leaf)), None)

    return [*map(source, wanted)]


def _earlier_fields(leaf: Leaf) -> list[Name]:
    """Where a leaf may have been while its array had another role."""
    part, rest = leaf.field[0], leaf.field[2:]
    if leaf.is_value:
        return [(part, field) for field in ROLES]
    if leaf.field[1:2] == ("personal_inner",):
        return [leaf.field, ("local", "inner", *rest), ("shared", "inner", *rest)]
    if leaf.field[:2] == ("local", "inner"):
        return [leaf.field, ("local", "personal_inner", *rest)]
    return [leaf.field]


def _fits(source: Leaf, leaf: Leaf) -> bool:
    """Whether a leaf has the type of its source, or of a copy of a shared source for each worker."""
    shape = leaf.shape if source.field[0] == leaf.field[0] else leaf.shape[1:]
    return (source.shape, source.dtype) == (shape, leaf.dtype)
