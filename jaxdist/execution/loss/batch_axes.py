"""`batch_axes`: which leaves of a batch hold examples, and which hold class weights or running statistics.

`batch_axes` is a pytree prefix of the batch, like `in_axes` of `jax.vmap`: 0 for leaves `[examples, ...]` of
a worker, None for leaves without examples. Keys missing in a dict default to 0.
"""

from collections.abc import Mapping
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.dp_sgd.sampling import PoissonBatch
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import round_up


def mark_example_leaves(axes: PyTree, batch: PyTree) -> list[bool]:
    """For each leaf of a batch, in `jax.tree.leaves` order, whether it holds examples.

    Args:
      axes: 0, None, or a pytree of 0 and None that is a prefix of the batch.
      batch: arrays or shapes.

    Raises:
      Refused: `axes` does not match the structure of the batch, or names an axis other than 0.

    >>> mark_example_leaves({"stats": None}, {"image": 1.0, "label": 2.0, "stats": {"mean": 3.0, "var": 4.0}})
    [True, True, False, False]
    """
    if isinstance(batch, PoissonBatch):
        axes = PoissonBatch(axes, None, None, None, None, None)

    # One level of the batch, in the order of JAX: a dict by its sorted keys, an OrderedDict as it is.
    parts = jax.tree_util.tree_leaves_with_path(batch, is_leaf=lambda x: x is not batch)
    children = [(_key_name(path[0]), child) for path, child in parts if path]
    flags: list[bool] = []

    if isinstance(axes, Mapping) and children:
        names = sorted(str(name) for name, _ in children)
        unknown = sorted(set(map(str, axes)) - set(names))
        if unknown:
            raise Refused(
                f"batch_axes names {unknown}, and the batch holds {names}: name leaves of the batch"
            )
        for name, child in children:
            flags += mark_example_leaves(axes.get(name, 0), child)
        return flags

    if isinstance(axes, tuple | list) and type(axes) is type(batch) and len(axes) == len(children):
        for axis, (_, child) in zip(axes, children, strict=True):
            flags += mark_example_leaves(axis, child)
        return flags

    if axes is not None and (isinstance(axes, bool) or axes != 0):
        raise Refused(
            f"batch_axes={axes!r} where the batch is {jax.tree.structure(batch)}: expected 0 for leaves "
            "whose first axis counts examples, None for other leaves, or a dict or tuple of 0 and None "
            "that matches the batch; transpose time-major arrays, and transpose them back in the loss"
        )
    return [axes is not None] * len(jax.tree.leaves(batch))


def _key_name(key: Any) -> Any:
    """The key of a dict, the name of a field, or the index in a sequence."""
    return next(getattr(key, kind) for kind in ("key", "name", "idx") if hasattr(key, kind))


def split_shapes(batch: PyTree, *, parts: int, held: list[bool]) -> PyTree:
    """The shapes of one microbatch of a worker; leaves without examples are not split."""
    leaves, structure = jax.tree.flatten(batch)
    shapes = [
        jax.ShapeDtypeStruct((x.shape[0] // parts, *x.shape[1:]), x.dtype) if split else x
        for x, split in zip(leaves, held, strict=True)
    ]
    return jax.tree.unflatten(structure, shapes)


def check(axes: PyTree, batch: PyTree, *, leading: int, parts: int, cast: bool) -> None:
    """Rejects a batch whose examples cannot be split into `parts`.

    Args:
      axes: `batch_axes` of `jd.execute`.
      batch: leaves `[workers, ...]` or `[steps, workers, ...]`.
      leading: number of axes before the worker axis.
      parts: number of microbatches.
      cast: whether floating examples are cast to another dtype.

    Raises:
      Refused: a leaf has no axis of examples, or those that are split have different numbers of examples, or
        a number that `parts` does not divide.
    """
    leaves = []
    for path, x in compress(jax.tree.leaves_with_path(batch), mark_example_leaves(axes, batch)):
        if parts > 1 or (cast and _is_floating(x)):  # Other leaves are neither split nor cast.
            leaves.append((f"batch{jax.tree_util.keystr(path)}", jnp.shape(x)[leading + 1 :]))

    sizes = {shape[:1] for _, shape in leaves}
    # A cast needs no common length, which the nodes and the edges of a graph do not have.
    if (parts > 1 and len(sizes) > 1) or () in sizes:
        what = f"accumulate={parts} splits" if parts > 1 else "compute_dtype casts"
        shapes = ", ".join(f"{name} {list(shape)}" for name, shape in leaves)
        raise Refused(
            f"{what} the examples of a worker, but leaves have different numbers of examples: {shapes}; "
            "mark leaves that hold no examples: batch_axes={'NAME': None}"
        )

    for name, shape in leaves:
        if shape[0] % parts:
            raise Refused(
                f"{name} has {shape[0]} examples a worker, which accumulate={parts} does not divide; give "
                f"every worker a multiple of {parts} examples"
            )


def describe_uneven_shares(axes: PyTree, batch: PyTree, *, parts: int, devices: int) -> str:
    """A message if the devices of a worker cannot share the examples of a microbatch evenly; else empty.

    Args:
      axes: `batch_axes` of `jd.execute`.
      batch: leaves `[workers, ...]`.
      parts: number of microbatches.
      devices: the size of the mesh axis "fsdp".
    """
    shapes = compress(map(jnp.shape, jax.tree.leaves(batch)), mark_example_leaves(axes, batch))
    multiple = parts * devices
    count = min((shape[1] for shape in shapes if len(shape) > 1), default=0)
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
        if not any(map(_is_floating, jax.tree.leaves(batch[name]))):  # These are labels or ids.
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
