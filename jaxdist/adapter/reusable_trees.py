"""Reads and replaces the arrays of a tree with NNX objects, without taking these objects apart.

Flax takes longer to flatten and rebuild the modules of a state than JAX takes to dispatch a step. Checking
that known objects are unchanged, and putting other arrays into their variables, is much faster.
"""

import gc
import itertools
import operator
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from jaxdist.adapter.flat_trees import FlatTree, is_nnx_type
from jaxdist.type_aliases import PyTree
from jaxdist.utils import compat


class _Objects(NamedTuple):
    """The NNX objects in a tree, in the order of JAX.

    Attributes:
      modules: all modules.
      variables: the variables that hold an array.
      empty_variables: those that hold a tree without leaves, such as `optax.MaskedNode`.
    """

    modules: list[Any]
    variables: list[Any]
    empty_variables: list[Any]


class ReusableTree:
    """The modules and variables of one tree; `make_reusable` makes it.

    The *items* of a tree are its outermost NNX objects, and the leaves outside of these. The containers above
    the items are new in every tree that `fill` returns.
    """

    def __init__(self, flat: FlatTree) -> None:
        self.structure = flat.structure
        self._value_slot, self._metadata_slot = compat.nnx_variable_slots()
        self._items, self._outer = jax.tree.flatten(
            flat.unflatten(), lambda x: is_nnx_type(type(x))
        )
        self._objects = _Objects([], [], [])
        self._root_positions: list[int] = []
        # The index in `flat.leaves` of each variable's array, and of each other leaf by its item's position.
        self._variable_indices: list[int] = []
        self._plain_indices: dict[int, int] = {}

        leaf_indices = itertools.count()
        for position, item in enumerate(self._items):
            if is_nnx_type(type(item)):
                array_count = _collect_objects(item, self._objects)
                self._root_positions.append(position)
                self._variable_indices += itertools.islice(leaf_indices, array_count)
            else:
                self._items[position] = None
                self._plain_indices[position] = next(leaf_indices)

        self._attributes = self._list_attributes()
        self._is_child = [is_nnx_type(type(value)) for value in self._attributes]
        self._children = [*itertools.compress(self._attributes, self._is_child)]
        self._metadata = _copy_metadata(self._list_metadata())
        self._own_references: list[int] = []

    def read(self, tree: PyTree) -> FlatTree | None:
        """Flattens a tree; None unless it has these objects, of which at most the arrays have changed."""
        try:
            items = self._outer.flatten_up_to(tree)
        except ValueError:
            return None
        has_roots = all(items[i] is self._items[i] for i in self._root_positions)
        if not has_roots or not self._is_unchanged():
            return None

        leaves = [None] * self.structure.treedef.num_leaves
        for position, index in self._plain_indices.items():
            leaves[index] = items[position]
        values = map(self._value_slot.__get__, self._objects.variables)
        for index, value in zip(self._variable_indices, values, strict=True):
            leaves[index] = value
        return FlatTree(leaves, self.structure)

    def fill(self, leaves: Sequence[Any]) -> PyTree:
        """The tree of these objects, after their arrays have been replaced in place."""
        values = map(leaves.__getitem__, self._variable_indices)
        # A deque without capacity runs the loop in C.
        deque(map(self._value_slot.__set__, self._objects.variables, values, strict=True), maxlen=0)

        items = self._items.copy()
        for position, index in self._plain_indices.items():
            items[position] = leaves[index]
        return self._outer.unflatten(items)

    def is_free(self) -> bool:
        """Whether the objects are as good as new: nobody else refers to one, and nobody has changed one."""
        return self._count_references() == self._own_references and self._is_unchanged()

    def note_own_references(self) -> None:
        """Counts the references to each object, at a time when nobody else has one."""
        self._own_references = self._count_references()

    def _count_references(self) -> list[int]:
        return [*map(sys.getrefcount, itertools.chain(*self._objects))]

    def _list_attributes(self) -> list[Any]:
        # These are the values of all the dicts, listed in a third of the time that `dict.values` takes.
        namespaces = [*map(vars, self._objects.modules)]
        values = gc.get_referents(*namespaces)
        # An object may hold the values itself, and its dict then refers to none.
        if len(values) != sum(map(len, namespaces)):
            values = [value for namespace in namespaces for value in namespace.values()]
        values += map(self._value_slot.__get__, self._objects.empty_variables)
        return values

    def _list_metadata(self) -> list[dict[str, Any]]:
        variables = itertools.chain(self._objects.variables, self._objects.empty_variables)
        return [*map(self._metadata_slot.__get__, variables)]

    def _is_unchanged(self) -> bool:
        attributes = self._list_attributes()
        # Variables compare their arrays, so a child must be identical. A static value may be equal.
        children = itertools.compress(attributes, self._is_child)
        if not all(map(operator.is_, children, self._children, strict=False)):
            return False
        try:
            return attributes == self._attributes and self._list_metadata() == self._metadata
        except TypeError, ValueError, RuntimeError:  # A new value may be an array.
            return False


def make_reusable(flat: FlatTree) -> ReusableTree | None:
    """New objects for a tree; None if a change to one of them might go unnoticed."""
    if compat.nnx_variable_slots() is None:
        return None
    try:
        reusable = ReusableTree(flat)
    except NotImplementedError:
        return None
    reusable.note_own_references()  # The local variables of `__init__` are gone only now.
    return reusable


def _copy_metadata(variable_metadata: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Copies of the dicts. Equal neighbors share one, which then stays in the processor's cache."""
    copies: list[dict[str, Any]] = []
    for metadata in variable_metadata:
        if copies and copies[-1] == metadata:
            copies.append(copies[-1])
        else:
            copies.append(dict(metadata))
    return copies


def _collect_objects(root: Any, objects: _Objects) -> int:
    """Adds an NNX object and all inside of it to the lists, and returns how many arrays it has.

    Raises:
      NotImplementedError: it has an array outside of a variable, or a mutable container such as a list.
    """
    from flax import nnx

    def visit(node: Any) -> bool:
        node_type = type(node)
        # Every module has a node with Flax's bookkeeping, whose class is defined next to `nnx.Pytree`.
        is_constant = (
            node is None or node_type is tuple or node_type.__module__ == nnx.Pytree.__module__
        )
        if issubclass(node_type, nnx.Pytree):
            objects.modules.append(node)
        elif not is_constant and not issubclass(node_type, nnx.Variable):
            raise NotImplementedError(node_type)
        return issubclass(node_type, nnx.Variable)

    value_slot, _ = compat.nnx_variable_slots()
    count_before = len(objects.variables)
    for variable in jax.tree.leaves(root, is_leaf=visit):
        value = value_slot.__get__(variable)
        if isinstance(value, jax.Array):
            objects.variables.append(variable)
        elif isinstance(value, tuple | None) and not jax.tree.leaves(value):
            objects.empty_variables.append(variable)
        else:
            raise NotImplementedError(type(value))
    return len(objects.variables) - count_before
