"""Splits and checks the batch of a step by its `batch_axes`, which `data/example_axes.py` reads."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding

from jaxdist.data.example_axes import (
    LeafAxes,
    list_lengths,
    resolve_axes,
)
from jaxdist.dp_sgd.sampling import PoissonBatch
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import round_up


def find_axes(axes: PyTree, batch: PyTree, *, leading: int = 0) -> LeafAxes:
    """`resolve_axes`, also for the sample of a private step."""
    if isinstance(batch, PoissonBatch):
        axes = PoissonBatch(axes, None, None, None, None, None)
    return resolve_axes(axes, batch, leading=leading)


def select_examples(axes: PyTree, batch: PyTree) -> tuple[LeafAxes, int]:
    """The axes and the number of a worker's examples, without arrays of other lengths, such as class weights.

    The number is 0 if such an array has integers. They may be indices, as in a batch of graphs, whose rows
    are no examples.
    """
    leaf_axes = find_axes(axes, batch)
    leaves = jax.tree.leaves(batch)
    lengths = [0 if i is None else x.shape[i] for x, i in zip(leaves, leaf_axes, strict=True)]
    counted = [(x, length) for x, length in zip(leaves, lengths, strict=True) if length]
    _, rows = max(((x.size, length) for x, length in counted), default=(0, 0))
    if any(length != rows and jnp.issubdtype(x.dtype, jnp.integer) for x, length in counted):
        return leaf_axes, 0
    return [i if n == rows else None for i, n in zip(leaf_axes, lengths, strict=True)], rows


def resize_shapes(batch: PyTree, axes: LeafAxes, *, times: int = 1, parts: int = 1) -> PyTree:
    """The shapes of a worker's batch with `times / parts` as many examples."""

    def resize(x: Any, axis: int | None) -> Any:
        if axis is None:
            return x
        shape = list(x.shape)
        shape[axis] = shape[axis] * times // parts
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=_get_replicated(x))

    leaves, structure = jax.tree.flatten(batch)
    return structure.unflatten(map(resize, leaves, axes, strict=True))


def _get_replicated(x: Any) -> Any:
    """The sharding of a shape that only says on which mesh it is."""
    sharding = x.sharding if isinstance(x, jax.ShapeDtypeStruct) else None
    return sharding if isinstance(sharding, NamedSharding) and not sharding.spec else None


def check(axes: PyTree, batch: PyTree, *, leading: int, parts: int) -> None:
    """Rejects a batch whose examples cannot be split into `parts`.

    Args:
      axes: `batch_axes` of `jd.execute`.
      batch: leaves `[workers, ...]` or `[steps, workers, ...]`.
      leading: number of axes before the worker axis.
      parts: number of microbatches.

    Raises:
      Refused: a leaf has a number of examples that `parts` does not divide.
    """
    leaf_axes = find_axes(axes, batch, leading=leading + 1)
    for (path, x), axis in zip(jax.tree.leaves_with_path(batch), leaf_axes, strict=True):
        length = 0 if axis is None else jnp.shape(x)[leading + 1 + axis]
        if length % parts == 0:
            continue
        if len(set(list_lengths(batch, leaf_axes, leading=leading + 1))) > 1:
            raise Refused(describe_lengths(batch, leaf_axes, leading=leading + 1, parts=parts))
        raise Refused(
            f"batch{jax.tree_util.keystr(path)} has {length} examples a worker, which accumulate={parts} "
            f"does not divide; give every worker a multiple of {parts} examples"
        )


def describe_lengths(batch: PyTree, axes: LeafAxes, *, leading: int = 0, parts: int = 1) -> str:
    """The message for a batch that cannot be split because its arrays have different lengths."""
    listing = ", ".join(
        f"batch{jax.tree_util.keystr(path)} {list(jnp.shape(x)[leading:])}"
        for (path, x), axis in zip(jax.tree.leaves_with_path(batch), axes, strict=True)
        if axis is not None
    )
    cause = (
        f"accumulate={parts} splits the examples of a worker" if parts > 1 else "the batch is split"
    )
    return (
        f"{cause}, but leaves have different numbers of examples: {listing}; mark leaves that hold no "
        "examples: batch_axes={'NAME': None}, and time-major ones with 1"
    )


def describe_uneven_shares(axes: PyTree, batch: PyTree, *, parts: int, devices: int) -> str:
    """A message if the devices of a worker cannot share the examples of a microbatch evenly; else empty.

    Args:
      axes: `batch_axes` of `jd.execute`.
      batch: leaves `[workers, ...]`.
      parts: number of microbatches.
      devices: the size of the mesh axis "fsdp".
    """
    multiple = parts * devices
    count = min(list_lengths(batch, find_axes(axes, batch, leading=1), leading=1), default=0)
    if devices == 1 or count % multiple == 0:
        return ""

    what = f"{count} examples"
    if parts > 1:
        what = f"with accumulate={parts}, microbatches of {count // parts} of the {what}"

    fix = f"a batch size of {round_up(count, multiple)}"
    fewer = [n for n in range(1, parts) if count % (n * devices) == 0]
    if fewer:
        fix = f"accumulate={fewer[-1]}, or {fix}"
    return (
        f"{what} cannot be shared by the {devices} devices of a worker (fsdp), which then exchange "
        f"activations and may send many times the bytes; write {fix}"
    )


def check_returned(axes: PyTree, batch: PyTree, aux: Mapping[str, Any]) -> None:
    """Rejects floats that the loss also returns, probably statistics, unless `batch_axes` names them.

    Args:
      axes: `batch_axes` of `jd.execute`.
      batch: shapes of one worker's batch.
      aux: shapes of the aux that the loss returns.

    Raises:
      Refused: batch and aux have the same key with the same shapes, and `batch_axes` does not name it.
    """
    if not isinstance(batch, Mapping):
        return

    named = {*axes} if isinstance(axes, Mapping) else set()
    for name in sorted({*batch} & {*aux} - named):
        # Integers are labels or ids, and a single number is neither split nor cast.
        if not any(x.shape and _is_floating(x) for x in jax.tree.leaves(batch[name])):
            continue
        has_same_structure = jax.tree.structure(batch[name]) == jax.tree.structure(aux[name])
        pairs = zip(jax.tree.leaves(batch[name]), jax.tree.leaves(aux[name]), strict=False)
        if has_same_structure and axes is not None and all(a.shape == b.shape for a, b in pairs):
            raise Refused(
                f"batch[{name!r}] comes back in aux with the same shapes: it may hold statistics, which "
                "accumulate must not split and compute_dtype must not cast; write "
                f"batch_axes={{{name!r}: None}}, or {{{name!r}: 0}} if it holds examples"
            )


def _is_floating(x: Any) -> bool:
    return jnp.issubdtype(x.dtype if hasattr(x, "dtype") else jnp.result_type(x), jnp.floating)
