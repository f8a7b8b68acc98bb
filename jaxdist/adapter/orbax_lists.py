"""Lets Orbax restore a tree that has an `nnx.List`, as the state of most NNX transformers does.

The children of such a list have positions, but Flax adds one that has a name. Orbax can rebuild a node only
as a list or as a dict, and fails for both kinds of keys. The patches make a dict of such a node, and change
nothing for any other.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.tree_util import DictKey, KeyPath, SequenceKey

from jaxdist.adapter.leaves import is_instance
from jaxdist.type_aliases import PyTree
from jaxdist.utils import compat, patches, root_logger


def prepare_orbax_for(tree: PyTree) -> None:
    """Patches Orbax until this process ends if the tree needs it, since a loop may save at any time."""

    def is_list(node: object) -> bool:
        return is_instance(node, "flax.nnx", "List")

    if any(map(is_list, jax.tree.leaves(tree, is_list))):
        _patch_orbax()


@functools.cache
def _patch_orbax() -> None:
    with root_logger.leave_unconfigured():
        trees = compat.orbax_trees()
    if trees is None:
        return

    patches.keep_until_exit(
        patches.replaced(trees.utils, "from_flattened_with_keypath", _build_tree),
        patches.replaced(trees.metadata, "as_nested_tree", _with_named_positions),
        # A program without these patches can then read the checkpoint too.
        patches.replaced(trees.metadata, "to_json", _with_named_positions),
    )


@patches.wrapper
def _build_tree(build: Callable[..., PyTree], flat_with_keys: list[tuple[KeyPath, Any]]) -> PyTree:
    paths = _name_positions([path for path, _ in flat_with_keys])
    return build([(path, x) for path, (_, x) in zip(paths, flat_with_keys, strict=True)])


@patches.wrapper
def _with_named_positions(method: Callable[..., Any], metadata: Any) -> Any:
    entries = metadata.tree_metadata_entries
    paths = _name_positions([entry.jax_keypath() for entry in entries])
    renamed = [
        dataclasses.replace(entry, key_metadata=entry.key_metadata.build(path))
        for entry, path in zip(entries, paths, strict=True)
    ]
    return method(dataclasses.replace(metadata, tree_metadata_entries=renamed))


def _name_positions(paths: Sequence[KeyPath]) -> list[KeyPath]:
    """Turns each position into a key of a dict, if a sibling has a name.

    >>> paths = [(SequenceKey(0), SequenceKey(1)), (DictKey("state"),)]
    >>> [*map(jax.tree_util.keystr, _name_positions(paths))]
    ["['0'][1]", "['state']"]
    """
    with_names = {
        path[:depth]
        for path in paths
        for depth, key in enumerate(path)
        if not isinstance(key, SequenceKey)
    }

    def rename(path: KeyPath, depth: int) -> Any:
        key = path[depth]
        is_mixed = isinstance(key, SequenceKey) and path[:depth] in with_names
        return DictKey(str(key.idx)) if is_mixed else key

    return [tuple(rename(path, depth) for depth in range(len(path))) for path in paths]
