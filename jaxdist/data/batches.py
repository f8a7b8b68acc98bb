"""Turns the batches of other libraries into arrays, and splits a global batch among the workers."""

import numbers
from collections.abc import Mapping, Sized
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.data.example_axes import (
    LeafAxes,
    resolve_axes,
)
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import check_count

ARRAYS = (np.ndarray, jax.Array, jax.ShapeDtypeStruct)


def shard_batch(batch: PyTree, workers: int, *, batch_axes: PyTree = 0) -> PyTree:
    """Splits a global batch among the workers: leaves `[examples, ...]` become `[workers, examples, ...]`.

    Worker i gets the i-th of equal slices. Tensors of PyTorch and TensorFlow, and lists of numbers, become
    NumPy arrays. A single number is given to every worker.

    Args:
      batch: any pytree, such as what a data loader yields.
      workers: the number of workers.
      batch_axes: as for `jd.execute`. With 1, `[time, examples]` becomes `[workers, time, examples]`. With
        None, every worker gets the whole array.

    Raises:
      Refused: several workers cannot share the examples evenly, or the leaves differ in their number, unless
        `batch_axes` names the axis of each, as for labeled and unlabeled examples.

    Example:
      >>> batch = shard_batch({"x": np.zeros((8, 3)), "label": [0, 1, 2, 3, 4, 5, 6, 7], "scale": 0.5}, 2)
      >>> batch["x"].shape, batch["label"].tolist(), batch["scale"].tolist()
      ((2, 4, 3), [[0, 1, 2, 3], [4, 5, 6, 7]], [0.5, 0.5])
    """
    workers = check_count("workers", workers)
    batch = convert_tensors(batch)
    is_declared = (
        isinstance(batch_axes, Sized) and isinstance(batch, Sized) and len(batch_axes) == len(batch)
    )
    return split_leaves(
        batch, resolve_axes(batch_axes, batch), workers, has_one_length=not is_declared
    )


def split_leaves(batch: PyTree, axes: LeafAxes, workers: int, *, has_one_length: bool) -> PyTree:
    """`shard_batch` along these axes."""
    counts = _count_examples(batch, axes)
    lengths = set(counts.values())
    is_even = all(x and x % workers == 0 for x in lengths)
    # One worker gets every array whole, so their lengths may differ, as those of a graph do.
    if not counts or (workers > 1 and len(lengths) > 1 and (has_one_length or not is_even)):
        raise Refused(
            f"the arrays of the batch have the lengths {counts}: expected one number of examples; write "
            "batch_axes={'NAME': None} for an array that all workers share, or 1 for a time-major one. If "
            f"they all hold examples, name each with 0, and give each a multiple of {workers}"
        )
    if max(lengths) % workers or not max(lengths):
        raise Refused(
            f"the batch has {max(lengths)} examples, which {workers} workers cannot share evenly; choose a "
            f"batch size that is a multiple of {workers}, and drop a short last batch (drop_last=True)"
        )

    def shard(leaf: Any, axis: int | None) -> Any:
        if axis is None:
            return _repeat(leaf, (workers, *np.shape(leaf)))
        shape = leaf.shape
        parts = leaf.reshape(*shape[:axis], workers, shape[axis] // workers, *shape[axis + 1 :])
        return np.moveaxis(parts, axis, 0) if axis else parts

    leaves, structure = jax.tree.flatten(batch)
    return structure.unflatten(map(shard, leaves, axes, strict=True))


def join_batch(batch: PyTree, *, batch_axes: PyTree = 0) -> PyTree:
    """Undoes `shard_batch`.

    >>> join_batch(np.zeros((2, 5, 4)), batch_axes=1).shape
    (5, 8)
    """

    def join(leaf: Any, axis: int | None) -> Any:
        return leaf[0] if axis is None else np.concatenate(leaf, axis)

    leaves, structure = jax.tree.flatten(batch)
    return structure.unflatten(
        map(join, leaves, resolve_axes(batch_axes, batch, leading=1), strict=True)
    )


def convert_tensors(batch: PyTree) -> PyTree:
    """Converts tensors and lists of numbers to NumPy arrays, and mappings that are no pytrees to dicts.

    Any other leaf stays as it is, for the checks that follow.
    """
    if all(isinstance(leaf, ARRAYS) for leaf in jax.tree.leaves(batch)):
        return batch
    return jax.tree.map(_convert_leaf, batch, is_leaf=_is_list_of_numbers)


def repeat_scalars(batch: PyTree, *, leading_axes: int) -> PyTree:
    """Gives each single number in a batch the leading axes of its arrays, those of steps and workers."""
    leaves = jax.tree.leaves(batch)
    shapes = [leaf.shape for leaf in leaves if isinstance(leaf, ARRAYS) and leaf.shape]
    if len(shapes) in (0, len(leaves)):
        return batch
    shape = shapes[0][:leading_axes]
    return jax.tree.map(lambda leaf: _repeat(leaf, shape) if _is_scalar(leaf) else leaf, batch)


def _convert_leaf(leaf: Any) -> Any:
    if isinstance(leaf, Mapping):  # For example, the BatchEncoding of transformers.
        return convert_tensors(dict(leaf))
    if _is_list_of_numbers(leaf):
        try:
            return np.array(leaf)
        except ValueError:
            raise Refused(
                f"a batch holds lists of different lengths, {leaf!r:.60}: expected an array; pad them"
            ) from None
    if isinstance(leaf, ARRAYS) or not hasattr(leaf, "numpy"):
        return leaf

    tensor = leaf.detach().cpu() if hasattr(leaf, "detach") else leaf
    # PyTorch cannot convert bfloat16 to NumPy. The way through float32 is exact.
    if str(getattr(tensor, "dtype", "")) == "torch.bfloat16":
        return np.asarray(tensor.float().numpy()).astype(jnp.bfloat16)
    return np.asarray(tensor.numpy())


def _count_examples(batch: PyTree, axes: LeafAxes) -> dict[str, int]:
    counts = {}
    for (path, leaf), axis in zip(jax.tree.leaves_with_path(batch), axes, strict=True):
        name = f"batch{jax.tree_util.keystr(path)}"
        if not (_is_scalar(leaf) or isinstance(leaf, ARRAYS)):
            raise Refused(
                f"{name} is a {type(leaf).__name__}: expected an array, a tensor or numbers; leave it out of "
                "the batch, or encode it"
            )
        if axis is not None:
            counts[name] = leaf.shape[axis]
    return counts


def _is_list_of_numbers(value: Any) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(x, numbers.Number | np.bool_) or _is_list_of_numbers(x) for x in value)


def _is_scalar(leaf: Any) -> bool:
    is_array = isinstance(leaf, np.ndarray | jax.Array)
    return isinstance(leaf, numbers.Number | np.bool_) or (is_array and not leaf.shape)


def _repeat(value: Any, shape: tuple[int, ...]) -> Any:
    if isinstance(value, jax.Array):
        return jnp.broadcast_to(value, shape)
    return np.full(shape, value)


def check_share(examples: slice | None, batch_size: int, known_sizes: set[int]) -> None:
    """Notes the size of a batch, and rejects a share of the examples if the sizes vary.

    A process chooses its share for one batch, so it would leave out examples of a larger one.
    """
    known_sizes.add(batch_size)
    if examples not in (None, slice(None)) and len(known_sizes) > 1:
        raise Refused(
            f"a worker's batches have {min(known_sizes)} to {max(known_sizes)} examples: expected the same "
            "number in all steps, because this process loads only a part of each batch; drop or pad the "
            "short batches (drop_remainder=True, drop_last=True)"
        )
