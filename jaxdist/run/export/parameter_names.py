"""Converts between a tree of parameters and the list of named arrays that a stored model has."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import jax
from jax.tree_util import GetAttrKey, KeyPath

from jaxdist.adapter.filling import unwrap_frozen_keys
from jaxdist.adapter.leaves import to_path
from jaxdist.adapter.views import nest_by_path
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key

# The keys that lead to a parameter.
Name = list[str | int]


def flatten_without_keys(params: PyTree) -> list[tuple[KeyPath, Any]]:
    """The parameters with their paths, with the data of frozen keys, and without other random keys."""
    flat = jax.tree_util.tree_leaves_with_path(unwrap_frozen_keys(params))
    return [(path, x) for path, x in flat if not (hasattr(x, "dtype") and is_key(x))]


def list_names(flat: Sequence[tuple[KeyPath, Any]]) -> list[Name]:
    """Converts each pytree path to a list of keys, omitting the `.value` of Flax boxes like `nnx.Param`."""
    key_paths = [key_path for key_path, _ in flat]
    paths = [to_path(key_path) for key_path in key_paths]
    leaves_below = Counter(path[:length] for path in paths for length in range(len(path)))

    names = []
    for key_path, path in zip(key_paths, paths, strict=True):
        # A field "value" that has siblings is not a Flax box.
        is_boxed = key_path[-1:] == (GetAttrKey("value"),) and leaves_below[path[:-1]] == 1
        names.append(list(path[:-1] if is_boxed else path))
    return names


def nest_by_name(names: Sequence[Name], leaves: Sequence[Any]) -> PyTree:
    """The leaves in nested dicts, by their paths.

    >>> nest_by_name([["a", "b"], ["a", "c"], ["d"]], [1, 2, 3])
    {'a': {'b': 1, 'c': 2}, 'd': 3}
    >>> nest_by_name([[]], [1])
    1
    """
    if [*names] == [[]]:
        return leaves[0]
    return nest_by_path(dict(zip(map(tuple, names), leaves, strict=True)))
