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
# The same as strings. Flax NNX writes a position as a number in some places, and as a string in others.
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


def is_instance(x: Any, module: str, name: str) -> bool:
    """`isinstance` for a class of an optional library, without importing that library."""
    kind = getattr(sys.modules.get(module), name, None)
    return kind is not None and isinstance(x, kind)


def is_module(x: Any) -> bool:
    """Whether this is a module of Flax NNX."""
    return is_instance(x, "flax.nnx", "Module")


def is_box(x: Any) -> bool:
    """Whether this is a value with metadata, as Flax NNX and Flax Linen wrap their arrays."""
    return is_instance(x, "flax.nnx", "Variable") or is_instance(
        x, "flax.core.meta", "AxisMetadata"
    )


def is_equinox_state(x: Any) -> bool:
    """Whether this is an `eqx.nn.State`."""
    return is_instance(x, "equinox.nn", "State")


def _is_equinox(x: Any) -> bool:
    return is_instance(x, "equinox", "Module") or is_equinox_state(x)


def leaves_of(tree: PyTree, is_leaf: Callable[[Any], bool] = lambda x: False) -> list[Leaf]:
    """The leaves of a pytree, in the order of `jax.tree.leaves`.

    >>> from flax import linen as nn
    >>> [leaf.path for leaf in leaves_of({"layers": [nn.Partitioned(1.0, names=())], "bias": 2.0})]
    [('bias',), ('layers', 0)]
    """

    def walk(tree: PyTree, prefix: Path, owner: Any) -> Iterator[Leaf]:
        def stops(x: Any) -> bool:
            return is_leaf(x) or is_box(x) or (owner is None and _is_equinox(x))

        for keys, x in jax.tree.leaves_with_path(tree, is_leaf=stops):
            path = (*prefix, *path_of(keys))
            if is_box(x) and not is_leaf(x):
                for inner, value in jax.tree.leaves_with_path(x, is_leaf=is_leaf):
                    yield Leaf((*path, *path_of(inner[1:])), value, x, owner)
            elif owner is None and _is_equinox(x):
                yield from walk(x, path, x)
            else:
                yield Leaf(path, x, None, owner)

    return [*walk(tree, (), None)]


def path_of(keys: Sequence[Any]) -> Path:
    """A key path of JAX as plain keys, attribute names and positions."""
    return tuple(
        next((getattr(key, kind) for kind in ("key", "name", "idx") if hasattr(key, kind)), key)
        for key in keys
    )


def name_of(path: Sequence[Any]) -> Name:
    """A path as strings."""
    return tuple(map(str, path))


def text_of(path: Sequence[Any]) -> str:
    """A path as users write it.

    >>> text_of(("layers", 0, "kernel"))
    'layers/0/kernel'
    """
    return "/".join(name_of(path))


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
