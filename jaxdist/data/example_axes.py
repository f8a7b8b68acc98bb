"""Reads `batch_axes`, which says where each array of a batch has its examples.

It is a pytree prefix of the batch, like `in_axes` of `jax.vmap`: 0 for arrays `[examples, ...]`, 1 for
time-major ones, and None for arrays without examples. Keys missing in a dict default to 0.
"""

from collections.abc import Mapping
from numbers import Integral
from typing import Any

import jax
import numpy as np

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree

# For each leaf of a batch, in `jax.tree.leaves` order, the axis of its examples, if it has any.
LeafAxes = list[int | None]


def resolve_axes(batch_axes: PyTree, batch: PyTree, *, leading: int = 0) -> LeafAxes:
    """The axis of the examples in each leaf. A single number has none.

    Args:
      batch_axes: the user's argument.
      batch: arrays or shapes.
      leading: the number of axes of steps and workers, which the result does not count.

    Raises:
      Refused: `batch_axes` does not match the structure of the batch, or names an axis that a leaf lacks.

    >>> resolve_axes({"x": 1}, {"decay": 0.9, "x": np.ones((5, 8)), "y": np.ones(8)})
    [None, 1, 0]
    """
    axes: LeafAxes = []
    leaves = jax.tree.leaves_with_path(batch)
    for (path, leaf), axis in zip(leaves, broadcast_axes(batch_axes, batch), strict=True):
        shape = np.shape(leaf)[leading:]
        if shape and axis is not None and axis >= len(shape):
            raise Refused(
                f"batch_axes gives the axis {axis} to batch{jax.tree_util.keystr(path)}, which has the shape "
                f"{shape}: expected one of its axes; name the arrays that have it: "
                f"batch_axes={{'NAME': {axis}}}"
            )
        axes.append(axis if shape else None)
    return axes


def broadcast_axes(axes: PyTree, batch: PyTree) -> LeafAxes:
    """The entry of `batch_axes` for each leaf, whatever its shape."""
    # One level of the batch, in the order of JAX: a dict by its sorted keys, an OrderedDict as it is.
    parts = jax.tree_util.tree_leaves_with_path(batch, is_leaf=lambda x: x is not batch)
    children = {_key_name(path[0]): child for path, child in parts if path}

    if isinstance(axes, Mapping) and children:
        names = sorted(map(str, children))
        unknown = sorted(set(map(str, axes)) - set(names))
        if unknown:
            raise Refused(
                f"batch_axes names {unknown}, and the batch holds {names}: name leaves of the batch"
            )
        return [
            x for name, child in children.items() for x in broadcast_axes(axes.get(name, 0), child)
        ]

    # A DataLoader turns tuples into lists, so either stands for both.
    if (
        isinstance(axes, tuple | list)
        and isinstance(batch, tuple | list)
        and len(axes) == len(children)
    ):
        pairs = zip(axes, children.values(), strict=True)
        return [x for axis, child in pairs for x in broadcast_axes(axis, child)]

    if axes is None:
        return [None for _ in jax.tree.leaves(batch)]
    if isinstance(axes, bool) or not isinstance(axes, Integral) or axes < 0:
        raise Refused(
            f"batch_axes={axes!r} where the batch is {jax.tree.structure(batch)}: expected 0 for leaves "
            "whose first axis counts examples, 1 for time-major ones, None for leaves without examples, or a "
            "dict or tuple of these that matches the batch"
        )
    return [int(axes) for _ in jax.tree.leaves(batch)]


def _key_name(key: Any) -> Any:
    """The key of a dict, the name of a field, or the index in a sequence."""
    return next(getattr(key, kind) for kind in ("key", "name", "idx") if hasattr(key, kind))


def list_lengths(batch: PyTree, axes: LeafAxes, *, leading: int = 0) -> list[int]:
    """The number of examples in each leaf that has any."""
    pairs = zip(jax.tree.leaves(batch), axes, strict=True)
    return [np.shape(leaf)[leading + axis] for leaf, axis in pairs if axis is not None]


def move_examples_first(batch: PyTree, axes: LeafAxes) -> PyTree:
    """Views `[examples, ...]` of NumPy arrays. An array without examples is repeated for each of them."""
    count = max(list_lengths(batch, axes), default=1)

    def move(leaf: np.ndarray, axis: int | None) -> np.ndarray:
        if axis is None:
            return np.broadcast_to(leaf, (count, *leaf.shape))
        return leaf.swapaxes(0, axis)

    leaves, structure = jax.tree.flatten(batch)
    return structure.unflatten(map(move, leaves, axes, strict=True))


def move_examples_back(batch: PyTree, axes: LeafAxes) -> PyTree:
    """Undoes `move_examples_first` for each worker of leaves `[workers, examples, ...]`."""

    def move(leaf: np.ndarray, axis: int | None) -> np.ndarray:
        return leaf[:, 0] if axis is None else leaf.swapaxes(1, 1 + axis)

    leaves, structure = jax.tree.flatten(batch)
    return structure.unflatten(map(move, leaves, axes, strict=True))
