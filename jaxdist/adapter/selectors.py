"""Selects arrays of a model by paths, globs, NNX filters, boolean trees and predicates."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from fnmatch import fnmatchcase
from typing import Any

import jax
import numpy as np

from jaxdist.adapter.leaves import Name, is_box, leaves_of, name_of, path_of, text_of
from jaxdist.adapter.structure import Flat
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

# A path or a glob, a type, a predicate, a boolean tree, or a collection of these.
Selector = Any

# The keys under which an algorithm sees the arrays of an NNX module that is split.
PARAMS, VARIABLES = "params", "nnx_variables"

_NO_LABELS = (
    "{0} was given labels: expected booleans; write {0}=jax.tree.map(lambda x: x == 'NAME', labels)"
)


def as_tuple(argument: str, given: Selector) -> tuple[Selector, ...]:
    """The single selectors of an argument.

    >>> as_tuple("frozen", "head"), as_tuple("frozen", ["a", ("b", "c")]), as_tuple("frozen", [True, False])
    (('head',), ('a', 'b', 'c'), ([True, False],))
    """
    if given is None or given is False:
        return ()
    if isinstance(given, Set | ValuesView | Iterator):
        given = [*given]
    if given is ... or isinstance(given, str) or _is_boolean_tree(given):
        return (given,)
    if isinstance(given, Mapping) and any(isinstance(x, str) for x in jax.tree.leaves(given)):
        warn(
            f"{_NO_LABELS.format(argument)}. All of {[*given]} are selected, whatever their labels are",
            stacklevel=2,
        )
    if callable(given) and jax.tree_util.all_leaves([given]):
        return (given,)
    if isinstance(given, Iterable) and not hasattr(given, "shape") and not isinstance(given, bytes):
        return tuple(x for each in given for x in as_tuple(argument, each))
    raise Refused(
        f"{argument}={shown(given)}: expected paths, globs, NNX filters, predicates or a tree of booleans; "
        f"write {argument}=['params/encoder']"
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
        return _by_path(argument, selector, flat)
    if selector is ...:
        return {*range(len(flat.entries))}
    if _is_boolean_tree(selector):
        chosen = _by_tree(argument, selector, flat)
    elif (mask := _mask_of(argument, selector, flat)) is not None:
        chosen = _by_tree(argument, mask, flat)
    else:
        matches = _predicate(selector)
        chosen = {
            i
            for i, (entry, leaf) in enumerate(zip(flat.entries, flat.leaves, strict=True))
            if any(matches(path, leaf) for path in entry.paths)
        }
    if not chosen:
        raise Refused(
            f"{argument}={shown(selector)} matches no array of the model; its arrays are {_listed(flat)}"
        )
    return chosen


def _mask_of(argument: str, function: Any, flat: Flat) -> Any:
    """The result of a function from all parameters to a tree of booleans, as optax takes it; else None."""
    if isinstance(function, type):
        return None
    try:
        inspect.signature(function).bind(None)
        mask = function(flat.structure.merge([leaf.value for leaf in flat.leaves]))
    except Exception:  # A predicate of one array may fail for a whole model in any way.
        return None
    if jax.tree_util.all_leaves([mask]):
        return None
    if any(isinstance(x, str) for x in jax.tree.leaves(mask)):
        raise Refused(_NO_LABELS.format(argument))
    return mask if _is_boolean_tree(mask) else None


def _by_path(argument: str, pattern: str, flat: Flat) -> set[int]:
    """The arrays at or below a path. A literal key wins over a glob that reads the same."""
    parts = (*pattern.split("/"),)
    searches = [(_begins_with, parts), (_matches, parts)]
    if flat.structure.is_module and parts[0] == PARAMS:
        searches.append((_matches, parts[1:]))
    for matches, wanted in searches:
        if chosen := _indices_matching(flat, lambda name, m=matches, w=wanted: m(name, w)):
            return chosen
    children = _empty_subtrees(flat.structure.outer.unflatten([0] * len(flat.structure.slots)))
    if parts in children:  # as the statistics of a model without batch normalization
        return set()
    names = [name_of(path) for entry in flat.entries for path in entry.paths]
    depth = max(n for n in range(len(parts)) for x in [(), *names] if x[:n] == parts[:n])
    known = sorted({x[depth] for x in names if x[:depth] == parts[:depth] and len(x) > depth})
    hint = f"; to match at any depth write '**/{pattern}'"
    if not _indices_matching(flat, lambda name: _matches(name, ("**", *parts))):
        hint = ""
    below = f" below {text_of(parts[:depth])!r}" if depth else ""
    raise Refused(
        f"{argument}={pattern!r}: the parameters have no such key; expected one of {known}{below}{hint}"
    )


def _empty_subtrees(tree: Any) -> set[Name]:
    """The paths of the subtrees that have no leaves."""
    empty = jax.tree.leaves_with_path(tree, is_leaf=lambda x: not jax.tree.leaves(x))
    return {name_of(path_of(keys)) for keys, x in empty if not jax.tree.leaves(x)}


def _indices_matching(flat: Flat, matches: Callable[[Name], bool]) -> set[int]:
    entries = enumerate(flat.entries)
    return {i for i, entry in entries if any(matches(name_of(path)) for path in entry.paths)}


def _begins_with(name: Name, parts: Sequence[str]) -> bool:
    """Haiku keeps a submodule next to its parent, under a key such as "encoder/linear"."""
    return text_of(name).split("/")[: len(parts)] == [*parts]


def _matches(name: Name, parts: Sequence[str]) -> bool:
    """Whether a glob matches a path or one of its prefixes; the keys of Haiku contain "/".

    >>> _matches(("layers", "0", "kernel"), ["layers", "*"]), _matches(("a", "b", "w"), ["*", "w"])
    (True, False)
    >>> _matches(("mlp/~/linear_0", "w"), ["**", "linear_?", "w"])
    True
    """
    left = [text_of(name).split("/")]
    for part in parts:
        if part == "**":
            left = [rest[i:] for rest in left[:1] for i in range(len(rest) + 1)]
        else:
            left = [
                rest[1:]
                for rest in left
                if rest and (rest[0] == part or fnmatchcase(rest[0], part))
            ]
    return bool(left)


def _by_tree(argument: str, tree: Any, flat: Flat) -> set[int]:
    """The arrays at or below the leaves of a boolean tree that are true."""
    below: dict[Name, set[int]] = {name_of(slot.path): set() for slot in flat.structure.slots}
    for i, entry in enumerate(flat.entries):
        for name in map(name_of, entry.paths):
            for n in range(len(name) + 1):
                below.setdefault(name[:n], set()).add(i)
    chosen: set[int] = set()
    for leaf in leaves_of(tree):
        name = name_of(leaf.path)
        if leaf.value and name not in below:
            raise Refused(
                f"{argument} is true at {text_of(name)!r}, which the model does not have; its arrays are "
                f"{_listed(flat)}"
            )
        chosen |= below[name] if leaf.value else set()
    return chosen


def _predicate(selector: Any) -> Callable[[Any, Any], bool]:
    """A filter of NNX takes a path and a variable; one of Equinox takes an array."""

    def variable(leaf: Any) -> Any:
        return leaf.box if is_box(leaf.box) and hasattr(leaf.box, "get_metadata") else leaf.value

    if isinstance(selector, type):
        return lambda path, leaf: isinstance(leaf.box, selector) or isinstance(leaf.value, selector)
    try:
        inspect.signature(selector).bind(None, None)
    except TypeError:
        return lambda path, leaf: selector(leaf.value)
    return lambda path, leaf: selector(path, variable(leaf))


def shown(selector: Any) -> str:
    """A selector, for messages."""
    if _is_boolean_tree(selector):
        return "<a tree of booleans>"
    return getattr(selector, "__name__", None) or " ".join(repr(selector).split())[:80]


def _listed(flat: Flat) -> str:
    texts = [text_of(entry.path) for entry in flat.entries]
    return ", ".join(texts[:6]) + (f" and {len(texts) - 6} more" if len(texts) > 6 else "")
