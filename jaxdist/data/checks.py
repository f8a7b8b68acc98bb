"""Checks of the first batch, before anything is compiled for it."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.utils.keys import is_key

LABELS = ("label", "labels")
# Larger values than this come from columns that were not scaled, such as incomes or areas.
LARGE = 100.0


def check_batch(batch: Any, *, classes: int | None = None) -> None:
    """Raises an error if a batch is not fit for training.

    Args:
      batch: a pytree of arrays.
      classes: the number of classes: leaves named `label` must hold integers from 0 to classes - 1. None
        skips this check, for losses that use other labels, such as -100 for ignored tokens.

    Raises:
      Refused: the batch has no examples, values that are not finite numbers, or labels out of range. The
        message names the leaf and the index.
    """
    check_examples(batch)
    for path, array in _list_arrays(batch):
        name = f"batch{jax.tree_util.keystr(path)}"
        if array.dtype.kind in "fcV" and not (finite := np.isfinite(array)).all():
            raise Refused(
                f"{name} holds {array[~finite][0]} at {np.argwhere(~finite)[0].tolist()}: expected "
                "finite numbers; write np.nan_to_num(x), or, if the loss ignores these values, "
                "jd.tasks.Task(..., check=lambda batch: None)"
            )
    if classes is not None:
        check_labels(select_labels(batch, np.asarray), classes, owner="batch")


def select_labels(tree: Any, read: Callable[[Any], np.ndarray | None]) -> dict[str, np.ndarray]:
    """`read(leaf)` for the integer leaves that are named like labels, by their paths, unless it is None."""
    labels = {}
    for path, x in jax.tree.leaves_with_path(tree):
        is_label = path and getattr(path[-1], "key", getattr(path[-1], "name", None)) in LABELS
        array = read(x) if is_label else None
        if array is not None and array.dtype.kind in "iu":
            labels[jax.tree_util.keystr(path)] = array
    return labels


def check_labels(labels: Mapping[str, np.ndarray], classes: int, *, owner: str) -> None:
    """Rejects labels for which a model has no logit; indexing would take -1 for the last class."""
    for name, array in labels.items():
        bad = (array < 0) | (array >= classes)
        if bad.any():
            raise Refused(
                f"{owner}{name} holds {array[bad][0]} at {np.argwhere(bad)[0].tolist()}: expected "
                f"0 to {classes - 1}; write np.unique(labels, return_inverse=True)[1], and leave out "
                "examples without a label"
            )


def check_examples(batch: Any) -> None:
    """Rejects a batch that has no examples, or other values than numbers and random keys."""
    for path, array in _list_arrays(batch):
        name = f"batch{jax.tree_util.keystr(path)}"
        if 0 in array.shape[:2]:
            raise Refused(
                f"{name} has shape {array.shape}: expected one or more examples for every worker; write "
                "batch_size=32"
            )
        if array.dtype.kind not in "biufcV":
            raise Refused(f"{name} has type {array.dtype}: expected numbers; encode it first")


def describe_non_finite(batch: Any) -> str:
    """Names the first NaN or infinity of a batch; empty if there is none.

    >>> describe_non_finite({"x": np.float32([1, np.nan])})
    "batch['x'] holds nan"
    """
    for path, array in _list_arrays(batch):
        if array.dtype.kind in "fcV" and not np.isfinite(array).all():
            return f"batch{jax.tree_util.keystr(path)} holds {array[~np.isfinite(array)][0]}"
    return ""


def _list_arrays(batch: Any) -> list[tuple[Any, np.ndarray]]:
    """The leaves with their paths, except for random keys."""
    leaves = jax.tree.leaves_with_path(batch)
    return [
        (path, np.asarray(x)) for path, x in leaves if not (isinstance(x, jax.Array) and is_key(x))
    ]


def unscaled_columns(batch: Any) -> dict[str, float]:
    """The floating-point columns of a batch that were probably not scaled, and the largest value of each.

    Gradient descent diverges on them, or learns nothing from other columns. Integers are left out, because
    tasks scale them on the device.

    Args:
      batch: a pytree of arrays, leaves `[workers, batch, ...]`; their last axis has the columns.

    >>> unscaled_columns({"x": np.float32([[[0.5, -2e4], [1, 3]]]), "image": np.uint8([[[255]]])})
    {'x[1]': 20000.0}
    """
    large: dict[str, float] = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(batch):
        if not jnp.issubdtype(leaf.dtype, jnp.floating) or np.size(leaf) == 0:
            continue
        name = jax.tree_util.keystr(path, simple=True, separator="/") or "the array"
        rows = np.abs(np.asarray(leaf, np.float64))
        columns = rows.shape[-1] if rows.ndim > 2 else 1
        largest = np.where(np.isfinite(rows), rows, 0).reshape(-1, columns).max(0)
        if columns == 1 or (largest > LARGE).all():
            large |= {name: float(largest.max())} if largest.max() > LARGE else {}
        else:
            large |= {f"{name}[{i}]": float(largest[i]) for i in np.flatnonzero(largest > LARGE)}
    return large
