"""A stand-in for a tree with NNX objects, which JAX flattens without calling Python for each of them."""

import dataclasses
import sys
import weakref
from typing import Any

import jax

from jaxdist.type_aliases import PyTree


@dataclasses.dataclass(frozen=True, eq=False)
class SharedTreeDef:
    """A pytree structure that is compared by identity, because comparing NNX structures is slow."""

    treedef: Any


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class FlatTree:
    """The leaves and the structure of a tree. As a pytree it has the same leaves."""

    leaves: list[Any]
    structure: SharedTreeDef = dataclasses.field(metadata={"static": True})

    def unflatten(self) -> PyTree:
        """A new tree with these leaves."""
        return self.structure.treedef.unflatten(self.leaves)


# Equal structures get the same object for as long as anything, such as the cache of `jax.jit`, holds it.
_structures: weakref.WeakValueDictionary[Any, SharedTreeDef] = weakref.WeakValueDictionary()


def flatten(tree: PyTree) -> FlatTree:
    """The `FlatTree` of any tree."""
    return _make_flat_tree(*jax.tree.flatten(tree))


def _make_flat_tree(leaves: list[Any], treedef: Any) -> FlatTree:
    return FlatTree(leaves, _structures.setdefault(treedef, SharedTreeDef(treedef)))


def flatten_if_nnx(tree: PyTree) -> PyTree:
    """A `FlatTree` if the tree has an NNX module or variable, and otherwise the tree itself."""
    if "flax.nnx" not in sys.modules:
        return tree
    leaves, treedef = jax.tree.flatten(tree)
    if not _has_nnx_node(treedef):
        return tree
    return _make_flat_tree(leaves, treedef)


def unflatten_if_flat(tree: PyTree) -> PyTree:
    """The opposite of `flatten_if_nnx`."""
    return tree.unflatten() if isinstance(tree, FlatTree) else tree


def _has_nnx_node(treedef: Any) -> bool:
    node_data = treedef.node_data()
    if node_data is None:
        return False
    nnx = sys.modules["flax.nnx"]
    is_nnx = issubclass(node_data[0], (nnx.Variable, nnx.Pytree))
    return is_nnx or any(map(_has_nnx_node, treedef.children()))
