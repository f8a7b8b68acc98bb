"""The pytrees in which algorithms, optimizers and checkpoints see some or all arrays of a model.

Their key paths are the names of arrays in stored runs, and users' masks read them, so they must not change.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jaxdist.adapter.leaves import Name, format_path, is_module, list_leaves, to_name
from jaxdist.adapter.selectors import PARAMS, VARIABLES
from jaxdist.adapter.structure import Entry, Role, Structure
from jaxdist.type_aliases import PyTree

_ABSENT = object()


class View(NamedTuple):
    """A pytree of arrays of a model.

    Attributes:
      treedef: its structure.
      indices: for each of its leaves, which array of the model it is.
    """

    treedef: Any
    indices: tuple[int, ...]

    def build(self, arrays: Sequence[Any] | Mapping[int, Any]) -> PyTree:
        """The pytree with its arrays, from all those of the model."""
        return self.treedef.unflatten([arrays[i] for i in self.indices])

    def arrays(self, tree: PyTree) -> dict[int, Any]:
        """The opposite of `build`: the arrays of such a pytree by their index in the model."""
        return dict(zip(self.indices, self.treedef.flatten_up_to(tree), strict=True))

    @property
    def numbered(self) -> PyTree:
        """The pytree with the index of each array in its place."""
        return self.treedef.unflatten(self.indices)


def make_view(numbered: PyTree) -> View:
    """The view whose `numbered` is this pytree."""
    indices, treedef = jax.tree.flatten(numbered)
    return View(treedef, (*indices,))


def make_whole_view(structure: Structure, entries: Sequence[Entry], model: Any) -> View:
    """All arrays: the model itself with None for static leaves and for the further paths of tied arrays.

    An NNX module becomes nested dicts instead, with its `Param`s under one key and the rest under another.
    """
    if structure.is_module:
        return make_view(_index_module(entries))

    modules = enumerate(filter(is_module, jax.tree.leaves(model, is_module)))
    array_indices = iter(range(len(entries)))
    leaves = []
    for slot in structure.slots:
        if slot.kind == "module":
            module_index, module = next(modules)
            leaves.append(_index_submodule(structure, entries, module, module_index))
        elif slot.kind == "array":
            leaves.append(next(array_indices))
        else:
            leaves.append(None)
    return make_view(structure.outer.unflatten(leaves))


def is_pytree(structure: Structure, entries: Sequence[Entry], model: Any) -> bool:
    """Whether the leaves that JAX sees in a model are its arrays, each once."""
    if structure.has_cycle or any(len(entry.paths) > 1 for entry in entries):
        return False
    if structure.graph is None:
        return len(structure.slots) == len(entries)
    names = Counter(to_name(leaf.path) for leaf in list_leaves(model))
    return names == Counter(to_name(entry.path) for entry in entries)


def _index_submodule(
    structure: Structure, entries: Sequence[Entry], module: Any, module_index: int
) -> PyTree:
    """A submodule with indices in place of its arrays; nested dicts if it hides some arrays from JAX."""
    module_path = structure.modules[module_index]
    depth = len(module_path)
    own_entries = {i: entry for i, entry in enumerate(entries) if entry.module == module_index}
    indices = {to_name(entry.path[depth:]): i for i, entry in own_entries.items()}
    if structure.has_cycle:
        return nest_by_path(indices)

    # A module that is frozen as a whole is stored with a copy at each path of a tied array.
    stored_indices = dict(indices)
    if all(entry.role == Role.FROZEN for entry in own_entries.values()):
        for i, entry in own_entries.items():
            for path in entry.paths:
                if path[:depth] == module_path:
                    stored_indices[to_name(path[depth:])] = i

    leaf_indices = [stored_indices.get(to_name(leaf.path)) for leaf in list_leaves(module)]
    if set(leaf_indices) - {None} != set(indices.values()):
        return nest_by_path(indices)
    return jax.tree.structure(module).unflatten(leaf_indices)


def _index_module(entries: Sequence[Entry]) -> dict[str, Any]:
    """An NNX module as nested dicts of indices. The index of a sharded weight is in a box of Linen."""
    from flax.core import meta

    leaves = {}
    for i, name in enumerate(name_module_arrays(entries)):
        spec = entries[i].spec
        if entries[i].is_param and spec is not None and any(spec):
            leaves[name] = meta.Partitioned(i, names=(*spec,))
        else:
            leaves[name] = i
    return nest_by_path(leaves)


def name_module_arrays(entries: Sequence[Entry]) -> list[Name]:
    """The paths of the arrays of an NNX module in its nested dicts.

    A plain array has the path of its module, if that has no other state.
    """
    names = [(PARAMS if x.is_param else VARIABLES, *to_name(x.path)) for x in entries]
    arrays_below = Counter(name[:n] for name in names for n in range(len(name)))
    for i, entry in enumerate(entries):
        parent = names[i][:-1]
        is_in_submodule = len(parent) > 1
        if entry.is_plain and is_in_submodule and arrays_below[parent] == 1:
            names[i] = parent
    return names


def nest_by_path(leaves: Mapping[Any, Any]) -> dict[Any, Any]:
    """The leaves in nested dicts, by their paths."""
    tree: dict[Any, Any] = {}
    for (*path, last_key), leaf in leaves.items():
        subtree = tree
        for key in path:
            subtree = subtree.setdefault(key, {})
        subtree[last_key] = leaf
    return tree


def select_part(
    view: View, indices: Collection[int], *, empty: Collection[str] | None = None
) -> View:
    """Some arrays of a view. A dict loses the keys of the others, and other nodes have None in their place.

    Args:
      view: the view to select from.
      indices: the indices of the arrays.
      empty: if given, subtrees without any array are kept, except those at these paths.

    >>> select_part(make_view({"a": [0, 1], "b": {"c": 2}}), {1}).numbered
    {'a': [None, 1]}
    """

    def prune(node: PyTree, path: tuple[Any, ...]) -> PyTree:
        is_selected = [i in indices for i in jax.tree.leaves(node)]
        if not is_selected:
            return _ABSENT if empty is None or format_path(path) in empty else node
        if not any(is_selected):
            return _ABSENT

        prefix = format_path(("", *path, ""))
        has_excluded_path = any(f"/{name}".startswith(prefix) for name in empty or ())
        if all(is_selected) and not (has_excluded_path and isinstance(node, Mapping)):
            return node

        if isinstance(node, Mapping):
            items = ((key, prune(x, (*path, key))) for key, x in node.items())
            return {key: x for key, x in items if x is not _ABSENT}
        children, treedef = jax.tree.flatten(node, lambda x: x is not node)
        new_children = [prune(x, (*path, None)) if jax.tree.leaves(x) else x for x in children]
        return treedef.unflatten([None if x is _ABSENT else x for x in new_children])

    tree = prune(view.numbered, ())
    return make_view({} if tree is _ABSENT else tree)


def select_with_gaps(view: View, indices: Collection[int]) -> View:
    """Some arrays of a view, with None in place of the others, so that an optax mask for all arrays fits.

    >>> select_with_gaps(make_view({"a": 0, "b": {"c": 1}}), {0}).numbered
    {'a': 0, 'b': {'c': None}}
    """
    return make_view(view.treedef.unflatten([i if i in indices else None for i in view.indices]))


def make_state_views(structure: Structure, indices: Collection[int]) -> Iterator[View]:
    """Some arrays of an NNX module as `nnx.state` and as `nnx.to_pure_dict` would return them."""
    from flax import nnx

    state = structure.state.unflatten(range(structure.state.num_leaves))[0]
    state = nnx.filter_state(state, lambda path, x: any(i in indices for i in jax.tree.leaves(x)))
    yield make_view(state)
    yield make_view(nnx.to_pure_dict(state))
