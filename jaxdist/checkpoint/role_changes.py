"""Matches the leaves of a stored state with those of a state in which some arrays have another role."""

import re
from collections.abc import Iterable, Mapping, Sequence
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


def parse_leaves(signature: Sequence[Any], arrays: Mapping[Name, str]) -> list[Leaf]:
    """The leaves of a signature; `arrays` maps each spelling of the path of a model's array to one text.

    >>> signature = [["shared.algorithm.inner[0].mu['a'].w.value", [], "float32"]]
    >>> parse_leaves(signature, {("a", "w"): "a/w"})[0][3:]
    (('shared', 'inner', '0', 'mu'), 'a/w')
    """

    def split_path(name: str) -> tuple[Name, str | None]:
        keys = tuple(map("".join, _KEY.findall(WRAPPED.sub(r"\1", name))))
        # A final ".value" may be the field of a box, which the path of an array omits.
        ends = (None, -1) if name.endswith(".value") else (None,)
        for start in range(2, len(keys)):
            for end in ends:
                if keys[start:end] in arrays:
                    return keys[:start], arrays[keys[start:end]]
        return keys, None

    return [Leaf(name, shape, dtype, *split_path(name)) for name, shape, dtype in signature]


def find_roles(leaves: Sequence[Leaf]) -> dict[str, str]:
    """The role of each array in a state."""
    roles = {leaf.array: "trained" for leaf in leaves if leaf.array}
    return roles | {
        leaf.array: ROLES[leaf.field[1]] for leaf in leaves if leaf.array and leaf.is_value
    }


def match_sources(stored: Sequence[Leaf], wanted: Sequence[Leaf]) -> list[Leaf | None] | None:
    """For each wanted leaf the stored one that it continues, or None if it starts from scratch.

    The result is None if no role has changed, or if the states also differ in another way.
    """
    old_roles = find_roles(stored)
    new_roles = find_roles(wanted)
    unchanged_arrays = {array for array, role in old_roles.items() if new_roles.get(array) == role}
    stored_leaves = {(leaf.field, leaf.array): leaf for leaf in stored}

    has_new_arrays = bool(new_roles.keys() - old_roles.keys())
    is_ambiguous = len(stored_leaves) < len(stored)
    if unchanged_arrays == old_roles.keys() or has_new_arrays or is_ambiguous:
        return None
    if _collect_fields(stored, unchanged_arrays) != _collect_fields(wanted, unchanged_arrays):
        return None

    def find_source(leaf: Leaf) -> Leaf | None:
        if leaf.array in unchanged_arrays:
            return stored_leaves.get((leaf.field, leaf.array))
        if _is_packed(leaf):
            return None
        for field in _list_earlier_fields(leaf):
            candidate = stored_leaves.get((field, leaf.array))
            if candidate is not None and _fits(candidate, leaf):
                return candidate
        return None

    return [find_source(leaf) for leaf in wanted]


def match_without_momentum(stored: Sequence[Leaf], wanted: Sequence[Leaf]) -> list[Leaf] | None:
    """For each wanted leaf the stored one; None unless the states differ only in a stored outer momentum."""
    others = {leaf.name: leaf for leaf in stored if not _is_outer_momentum(leaf)}
    if len(others) == len(stored) or _list_types(others.values()) != _list_types(wanted):
        return None
    return [others[leaf.name] for leaf in wanted]


def _is_outer_momentum(leaf: Leaf) -> bool:
    return "outer" in leaf.field and "trace" in leaf.field


def _list_types(leaves: Iterable[Leaf]) -> list[tuple[str, list[int], str]]:
    return sorted((leaf.name, leaf.shape, leaf.dtype) for leaf in leaves)


def _collect_fields(leaves: Sequence[Leaf], arrays: set[str]) -> set[tuple[Name, str | None]]:
    """The fields that a state has for some arrays, except those that older checkpoints may lack."""
    return {
        (leaf.field, leaf.array)
        for leaf in leaves
        if leaf.array in arrays and not re.fullmatch(BEGIN_AT_ZERO, ".".join(leaf.field))
    }


def _is_packed(leaf: Leaf) -> bool:
    """Whether a leaf may hold values for parameters that its path does not name."""
    worker_axes = 1 if leaf.field[0] == "local" else 0
    is_scalar = len(leaf.shape) == worker_axes
    return leaf.array is None and not is_scalar and any(map(_PACKED.fullmatch, leaf.field[-2:]))


def _list_earlier_fields(leaf: Leaf) -> list[Name]:
    """Where a leaf may have been while its array had another role."""
    part = leaf.field[0]
    rest = leaf.field[2:]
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
