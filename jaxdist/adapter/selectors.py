"""Selects arrays of a model by paths, globs, NNX filters, boolean trees and predicates."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from fnmatch import fnmatchcase
from typing import Any

import jax
import numpy as np

from jaxdist.adapter.leaves import (
    Leaf,
    Name,
    Path,
    format_path,
    is_box,
    list_leaves,
    to_name,
    to_path,
)
from jaxdist.adapter.structure import Flat
from jaxdist.errors import Refused
from jaxdist.utils.annotations import read_signature

# A path or a glob, a type, a predicate, a boolean tree, or a collection of these.
Selector = Any

# The keys under which an algorithm sees the arrays of an NNX module that is split.
PARAMS = "params"
VARIABLES = "nnx_variables"

_MAX_LISTED_PATHS = 6
_MAX_SELECTOR_CHARACTERS = 80
_NO_LABELS = (
    "{0} was given labels: expected booleans; write {0}=jax.tree.map(lambda x: x == 'NAME', labels)"
)


def as_tuple(argument: str, selection: Selector) -> tuple[Selector, ...]:
    """The single selectors of an argument.

    >>> as_tuple("frozen", "head"), as_tuple("frozen", ["a", ("b", "c")]), as_tuple("frozen", [True, False])
    (('head',), ('a', 'b', 'c'), ([True, False],))
    """
    if selection is None or selection is False:
        return ()
    if isinstance(selection, Set | ValuesView | Iterator):
        selection = [*selection]
    if selection is ... or isinstance(selection, str) or _is_boolean_tree(selection):
        return (selection,)
    if isinstance(selection, Mapping) and any(
        isinstance(x, str) for x in jax.tree.leaves(selection)
    ):
        raise Refused(_NO_LABELS.format(argument))
    if callable(selection) and jax.tree_util.all_leaves([selection]):
        return (selection,)
    if (
        isinstance(selection, Iterable)
        and not hasattr(selection, "shape")
        and not isinstance(selection, bytes)
    ):
        return tuple(x for item in selection for x in as_tuple(argument, item))
    raise Refused(
        f"{argument}={format_selector(selection)}: expected paths, globs, NNX filters, predicates or a tree "
        f"of booleans; write {argument}=['params/encoder']"
    )


def _is_boolean_tree(x: Any) -> bool:
    leaves = jax.tree.leaves(x)
    return bool(leaves) and all(
        isinstance(leaf, bool) or (getattr(leaf, "dtype", None) == np.bool_ and not leaf.shape)
        for leaf in leaves
    )


def select(argument: str, selector: Selector, flat: Flat) -> set[int]:
    """The indices of the arrays that one selector matches by any of their paths.

    Args:
      argument: the name of the user's argument, for messages.
      selector: an element of the result of `as_tuple`.
      flat: the model.

    Raises:
      Refused: it matches nothing.
    """
    if isinstance(selector, str):
        return _select_by_path(argument, selector, flat)
    if selector is ...:
        return {*range(len(flat.entries))}

    if _is_boolean_tree(selector):
        indices = _select_by_tree(argument, selector, flat)
    else:
        indices = _select_by_callable(argument, selector, flat)

    if not indices:
        raise Refused(
            f"{argument}={format_selector(selector)} matches no array of the model; its arrays are "
            f"{_format_array_paths(flat)}"
        )
    return indices


def _select_by_callable(argument: str, selector: Selector, flat: Flat) -> set[int]:
    """The arrays that a mask function, a type or a predicate selects."""
    mask = _call_mask_function(argument, selector, flat)
    if mask is not None:
        return _select_by_tree(argument, mask, flat)

    predicate = _make_predicate(selector)
    indices = set()
    for i, (entry, leaf) in enumerate(zip(flat.entries, flat.leaves, strict=True)):
        if any(predicate(path, leaf) for path in entry.paths):
            indices.add(i)
    return indices


def _call_mask_function(argument: str, function: Any, flat: Flat) -> Any:
    """The result of a function from all parameters to a tree of booleans, as optax takes it; else None."""
    if isinstance(function, type):
        return None
    try:
        read_signature(function).bind(None)
        mask = function(flat.structure.merge([leaf.value for leaf in flat.leaves]))
    except Exception:  # A predicate of one array may fail for a whole model in any way.
        return None

    if jax.tree_util.all_leaves([mask]):
        return None
    if any(isinstance(x, str) for x in jax.tree.leaves(mask)):
        raise Refused(_NO_LABELS.format(argument))
    return mask if _is_boolean_tree(mask) else None


def _select_by_path(argument: str, pattern: str, flat: Flat) -> set[int]:
    """The arrays at or below a path. A literal key wins over a glob that reads the same."""
    parts = tuple(pattern.split("/"))
    indices = _find_matches(flat, _begins_with, parts) or _find_matches(flat, _matches_glob, parts)
    if not indices and flat.structure.is_module and parts[0] == PARAMS:
        indices = _find_matches(flat, _matches_glob, parts[1:])
    if indices:
        return indices

    # An empty subtree is no mistake: a model without batch normalization has empty statistics.
    skeleton = flat.structure.outer.unflatten([0] * len(flat.structure.slots))
    if parts in _find_empty_subtrees(skeleton):
        return set()
    raise Refused(
        f"{argument}={pattern!r}: the parameters have no such key; {_suggest_keys(pattern, flat)}"
    )


def _suggest_keys(pattern: str, flat: Flat) -> str:
    """Lists the keys below the longest prefix of a pattern that the model has."""
    parts = tuple(pattern.split("/"))
    names = [to_name(path) for entry in flat.entries for path in entry.paths]
    prefix = parts[:-1]
    while prefix and not any(name[: len(prefix)] == prefix for name in names):
        prefix = prefix[:-1]

    depth = len(prefix)
    keys = {name[depth] for name in names if name[:depth] == prefix and len(name) > depth}
    suggestion = f"expected one of {sorted(keys)}"
    if prefix:
        suggestion += f" below {format_path(prefix)!r}"
    if _find_matches(flat, _matches_glob, ("**", *parts)):
        suggestion += f"; to match at any depth write '**/{pattern}'"
    return suggestion


def _find_empty_subtrees(tree: Any) -> set[Name]:
    """The paths of the subtrees that have no leaves."""
    empty = jax.tree.leaves_with_path(tree, is_leaf=lambda x: not jax.tree.leaves(x))
    return {to_name(to_path(keys)) for keys, x in empty if not jax.tree.leaves(x)}


def _find_matches(flat: Flat, is_match: Callable[[Name, Name], bool], parts: Name) -> set[int]:
    entries = enumerate(flat.entries)
    return {
        i for i, entry in entries if any(is_match(to_name(path), parts) for path in entry.paths)
    }


def _begins_with(name: Name, parts: Sequence[str]) -> bool:
    """Haiku keeps a submodule next to its parent, under a key such as "encoder/linear"."""
    return format_path(name).split("/")[: len(parts)] == [*parts]


def _matches_glob(name: Name, parts: Sequence[str]) -> bool:
    """Whether a glob matches a path or one of its prefixes; the keys of Haiku contain "/".

    >>> _matches_glob(("layers", "0", "kernel"), ["layers", "*"])
    True
    >>> _matches_glob(("a", "b", "w"), ["*", "w"])
    False
    >>> _matches_glob(("mlp/~/linear_0", "w"), ["**", "linear_?", "w"])
    True
    """
    suffixes = [format_path(name).split("/")]
    for part in parts:
        if part == "**":
            suffixes = [suffix[i:] for suffix in suffixes[:1] for i in range(len(suffix) + 1)]
        else:
            suffixes = [
                suffix[1:]
                for suffix in suffixes
                if suffix and (suffix[0] == part or fnmatchcase(suffix[0], part))
            ]
    return bool(suffixes)


def _select_by_tree(argument: str, tree: Any, flat: Flat) -> set[int]:
    """The arrays at or below the leaves of a boolean tree that are true."""
    indices_below: dict[Name, set[int]] = {
        to_name(slot.path): set() for slot in flat.structure.slots
    }
    for i, entry in enumerate(flat.entries):
        for name in map(to_name, entry.paths):
            for n in range(len(name) + 1):
                indices_below.setdefault(name[:n], set()).add(i)

    indices: set[int] = set()
    for leaf in list_leaves(tree):
        if not leaf.value:
            continue
        name = to_name(leaf.path)
        if name not in indices_below:
            raise Refused(
                f"{argument} is true at {format_path(name)!r}, which the model does not have; its arrays are "
                f"{_format_array_paths(flat)}"
            )
        indices |= indices_below[name]
    return indices


def _make_predicate(selector: Selector) -> Callable[[Path, Leaf], bool]:
    """A filter of NNX takes a path and a variable; one of Equinox takes an array."""

    def get_variable(leaf: Leaf) -> object:
        is_nnx_variable = is_box(leaf.box) and hasattr(leaf.box, "get_metadata")
        return leaf.box if is_nnx_variable else leaf.value

    if isinstance(selector, type):
        return lambda path, leaf: isinstance(leaf.box, selector) or isinstance(leaf.value, selector)
    try:
        read_signature(selector).bind(None, None)
    except TypeError:
        return lambda path, leaf: selector(leaf.value)
    return lambda path, leaf: selector(path, get_variable(leaf))


def format_selector(selector: Selector) -> str:
    """A selector, for messages."""
    if _is_boolean_tree(selector):
        return "<a tree of booleans>"
    name = getattr(selector, "__name__", None)
    if name:
        return name
    return " ".join(repr(selector).split())[:_MAX_SELECTOR_CHARACTERS]


def _format_array_paths(flat: Flat) -> str:
    paths = [format_path(entry.path) for entry in flat.entries]
    text = ", ".join(paths[:_MAX_LISTED_PATHS])
    if len(paths) > _MAX_LISTED_PATHS:
        text += f" and {len(paths) - _MAX_LISTED_PATHS} more"
    return text
