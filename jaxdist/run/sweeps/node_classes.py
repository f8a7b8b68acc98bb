"""Converts pytrees between runs that each have their own copy of a class.

A sweep executes its config once for each run. So a NamedTuple or a dataclass that the config defines is
another class in each run, and to JAX their pytrees have different structures.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
from jax.tree_util import PyTreeDef, default_registry

from jaxdist.type_aliases import PyTree

# Maps each class to the one that replaces it.
Replacements = Mapping[type, type]


def match_classes(structure: Any, first_copies: dict[Any, type]) -> Replacements:
    """Maps the classes in a tree structure to their copies in earlier runs, and enters the new ones."""
    classes = set(_list_classes(structure))
    names = [_identify(cls) for cls in classes]
    replacements = {}
    for cls, name in zip(classes, names, strict=True):
        # Two classes of one name could not be converted back.
        if names.count(name) == 1 and first_copies.setdefault(name, cls) is not cls:
            replacements[cls] = first_copies[name]
    return replacements


def invert(replacements: Replacements) -> Replacements:
    """The replacements that undo these."""
    return {new: old for old, new in replacements.items()}


def replace_classes(structure: Any, replacements: Replacements) -> Any:
    """A tree structure with other classes at its nodes."""
    if not replacements or structure.node_data() is None:
        return structure
    cls, static_data = structure.node_data()
    node = replacements.get(cls, cls), static_data
    children = [replace_classes(child, replacements) for child in structure.children()]
    return PyTreeDef.from_node_data_and_children(default_registry, node, children)


def convert_function(
    function: Callable[..., PyTree], replacements: Replacements
) -> Callable[..., PyTree]:
    """Wraps a function so that it takes and returns the replacements in place of its own classes."""
    if not replacements:
        return function
    originals = invert(replacements)
    return lambda *args: _convert(function(*_convert(args, originals)), replacements)


def _convert(tree: PyTree, replacements: Replacements) -> PyTree:
    leaves, structure = jax.tree.flatten(tree)
    return replace_classes(structure, replacements).unflatten(leaves)


def _list_classes(structure: Any) -> Iterator[type]:
    if structure.node_data() is not None:
        yield structure.node_data()[0]
    for child in structure.children():
        yield from _list_classes(child)


def _identify(cls: type) -> tuple[Any, ...]:
    """What all copies of a class have in common. The module of a config has a number after a "#"."""
    fields = getattr(cls, "_fields", None) or getattr(cls, "__dataclass_fields__", ())
    return cls.__module__.partition("#")[0], cls.__qualname__, *fields
