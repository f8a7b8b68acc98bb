"""The leaves of a pytree with their paths, and the Flax boxes and Equinox modules that hold them.

These libraries are not imported here: if one of their models exists, they are imported already.
"""

import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax

from jaxdist.type_aliases import PyTree

# The keys, attributes and positions on the way to an array. The field of a box is not among them.
Path = tuple[Any, ...]
# A path as strings. Flax NNX writes a position as a number in some places, and as a string in others.
Name = tuple[str, ...]


class Leaf(NamedTuple):
    """A leaf of a pytree.

    Attributes:
      path: where it is.
      value: the leaf itself.
      box: the `nnx.Variable` or `nn.Partitioned` that holds it, or None.
      owner: the outermost Equinox module or `eqx.nn.State` that holds it, or None.
    """

    path: Path
    value: Any
    box: Any = None
    owner: Any = None


def is_instance(x: object, module: str, name: str) -> bool:
    """`isinstance` for a class of an optional library, without importing that library."""
    library_class = getattr(sys.modules.get(module), name, None)
    return library_class is not None and isinstance(x, library_class)


def is_module(x: object) -> bool:
    """Whether this is a module of Flax NNX."""
    return is_instance(x, "flax.nnx", "Module")


def is_box(x: object) -> bool:
    """Whether this is a value with metadata, as Flax NNX and Flax Linen wrap their arrays."""
    is_nnx_box = is_instance(x, "flax.nnx", "Variable")
    return is_nnx_box or is_instance(x, "flax.core.meta", "AxisMetadata")


def is_equinox_state(x: object) -> bool:
    """Whether this is an `eqx.nn.State`."""
    return is_instance(x, "equinox.nn", "State")


def _is_equinox(x: object) -> bool:
    return is_instance(x, "equinox", "Module") or is_equinox_state(x)


def list_leaves(tree: PyTree, is_leaf: Callable[[Any], bool] = lambda x: False) -> list[Leaf]:
    """The leaves of a pytree, in the order of `jax.tree.leaves`.

    >>> from flax import linen as nn
    >>> [leaf.path for leaf in list_leaves({"layers": [nn.Partitioned(1.0, names=())], "bias": 2.0})]
    [('bias',), ('layers', 0)]
    """

    def walk(tree: PyTree, prefix: Path, owner: object) -> Iterator[Leaf]:
        def should_stop(node: object) -> bool:
            return is_leaf(node) or is_box(node) or (owner is None and _is_equinox(node))

        for keys, node in jax.tree.leaves_with_path(tree, is_leaf=should_stop):
            path = (*prefix, *to_path(keys))
            if is_box(node) and not is_leaf(node):
                for inner_keys, value in jax.tree.leaves_with_path(node, is_leaf=is_leaf):
                    yield Leaf((*path, *to_path(inner_keys[1:])), value, node, owner)
            elif owner is None and _is_equinox(node):
                yield from walk(node, path, node)
            else:
                yield Leaf(path, node, None, owner)

    return [*walk(tree, (), None)]


def to_path(keys: Sequence[object]) -> Path:
    """A key path of JAX as plain keys, attribute names and positions."""
    return tuple(map(_unwrap_key, keys))


def _unwrap_key(key: object) -> object:
    for attribute in ("key", "name", "idx"):
        if hasattr(key, attribute):
            return getattr(key, attribute)
    return key


def to_name(path: Sequence[object]) -> Name:
    """A path as strings."""
    return tuple(map(str, path))


def format_path(path: Sequence[object]) -> str:
    """A path as users write it.

    >>> format_path(("layers", 0, "kernel"))
    'layers/0/kernel'
    """
    return "/".join(to_name(path))


def is_static(leaf: Leaf) -> bool:
    """Whether a leaf belongs to the structure of a model, and not to its arrays.

    In Equinox, every leaf that is not an array is static. Elsewhere only strings and functions are. Python
    numbers count as arrays there, and so do unknown objects, which are then rejected: they may hide weights.
    """
    x = leaf.value
    if hasattr(x, "shape") and hasattr(x, "dtype") and not isinstance(x, type):
        return False
    if leaf.owner is not None:
        return not is_equinox_state(leaf.owner)
    return isinstance(x, str | functools.partial) or (callable(x) and hasattr(x, "__name__"))
