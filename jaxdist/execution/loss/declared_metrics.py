"""Merges the metrics that a loss has declared with `jd.metrics`, alike for microbatches and workers."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.execution.metrics import Max, Mean, Rows, Sum
from jaxdist.type_aliases import PyTree
from jaxdist.worker.precision import upcast

# The path in aux and the axis of the examples of each array that has a row for each; see `FoundRows`.
RowAxes = tuple[tuple[tuple[Any, ...], int | None], ...]


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class FoundRows:
    """An array in aux that has a row for each example, and that the loss has not declared."""

    value: Any
    axis: int = field(metadata={"static": True})


Declared = Sum | Max | Mean | Rows | FoundRows


@jax.tree_util.register_static
@dataclass(frozen=True)
class Placeholder:
    """Stands for a declared metric while the other metrics are averaged. It has no leaves."""

    index: int


def is_declared(node: Any) -> bool:
    """Whether a node of a pytree is a declared metric."""
    return isinstance(node, Declared)


def split(tree: PyTree) -> tuple[PyTree, list[Declared]]:
    """A tree with placeholders for its declared metrics, and these metrics."""
    nodes, structure = jax.tree.flatten(tree, is_leaf=is_declared)
    declared = []
    for position, node in enumerate(nodes):
        if is_declared(node):
            nodes[position] = Placeholder(len(declared))
            declared.append(node)
    if not declared:
        return tree, []
    return structure.unflatten(nodes), declared


def fill(tree: PyTree, values: Sequence[Any]) -> PyTree:
    """Replaces the placeholders of `split` by values."""

    def is_placeholder(node: Any) -> bool:
        return isinstance(node, Placeholder)

    def look_up(node: Any) -> Any:
        return values[node.index] if is_placeholder(node) else node

    return jax.tree.map(look_up, tree, is_leaf=is_placeholder) if values else tree


def unwrap(tree: PyTree) -> PyTree:
    """Replaces the declared metrics in a tree by their values."""
    others, declared = split(tree)
    return fill(others, [metric.value for metric in declared])


def declare_rows(aux: PyTree, rows: RowAxes) -> PyTree:
    """Wraps the arrays that have rows. One without an axis is the squeezed row of a single example."""
    axes = dict(rows)

    def declare(path: tuple[Any, ...], x: Any) -> Any:
        if path not in axes:
            return x
        axis = axes[path]
        return FoundRows(x[None], 0) if axis is None else FoundRows(x, axis)

    return jax.tree.map_with_path(declare, aux) if rows else aux


def drop_rows(tree: PyTree) -> PyTree:
    """Replaces the values of `Rows` in a tree by None."""
    others, declared = split(tree)
    without_rows = [None if isinstance(metric, Rows | FoundRows) else metric for metric in declared]
    return fill(others, without_rows)


def prepare(aux: PyTree, *, default_weight: int = 1) -> PyTree:
    """Gives the declared metrics in the aux of a loss the shapes and the dtypes in which they are merged."""
    others, declared = split(aux)
    return fill(others, [_prepare_metric(metric, default_weight) for metric in declared])


def _prepare_metric(metric: Declared, default_weight: int) -> Declared:
    if not jax.tree_util.all_leaves([metric.value]):
        raise Refused(
            f"jd.metrics.{type(metric).__name__} has a {type(metric.value).__name__}: expected one array; "
            "declare each array by itself"
        )
    value = jnp.asarray(metric.value)
    if isinstance(metric, Rows):
        return Rows(jnp.atleast_1d(value))

    if jnp.iscomplexobj(value):
        raise Refused(
            f"jd.metrics.{type(metric).__name__} has a complex value: expected real numbers; declare the "
            "real and the imaginary part by themselves"
        )
    if jnp.issubdtype(value.dtype, jnp.floating):
        value = upcast(value)
    elif isinstance(metric, Mean):
        value = value.astype(jnp.float32)
    elif value.dtype.itemsize < 4:
        value = value.astype(jnp.int32)
    if not isinstance(metric, Mean):
        assert not isinstance(metric, FoundRows), "only a traced loss has these"
        return type(metric)(value)

    weight = jnp.asarray(default_weight if metric.weight is None else metric.weight, value.dtype)
    if weight.shape not in ((), value.shape):
        raise Refused(
            f"jd.metrics.Mean has a value of shape {value.shape} and a weight of shape {weight.shape}: "
            "expected one weight, or one for each value; write for example weight=mask.sum()"
        )
    return Mean(value, jnp.broadcast_to(weight, value.shape))


def merge(metric: Declared, axis: int = 0, *, where: Any = True, numpy: Any = jnp) -> Declared:
    """The metric of all parts of a batch together.

    Args:
      metric: those of the parts, stacked along `axis`.
      axis: the axis of the workers or the microbatches.
      where: which parts count: booleans with the axes up to `axis`.
      numpy: `jax.numpy`, or `numpy` on the host.

    >>> merge(Mean(jnp.array([1.0, 4.0, jnp.nan]), jnp.array([2.0, 1.0, 0.0]))).value.item()
    2.0
    """
    value = metric.value
    if isinstance(metric, FoundRows):
        by_row = Rows(numpy.moveaxis(value, axis + 1 + metric.axis, axis + 1))
        joined = merge(by_row, axis, numpy=numpy).value
        return FoundRows(numpy.moveaxis(joined, axis, axis + metric.axis), metric.axis)
    if isinstance(metric, Rows):
        parts, rows, *row_shape = value.shape[axis:]
        return Rows(value.reshape(*value.shape[:axis], parts * rows, *row_shape))

    where = numpy.asarray(where)
    where = where.reshape(where.shape + (1,) * (value.ndim - where.ndim))
    if isinstance(metric, Sum):
        return Sum(numpy.where(where, value, 0).sum(axis, dtype=value.dtype))
    if isinstance(metric, Max):
        is_integer = jnp.issubdtype(value.dtype, jnp.integer)
        lowest = jnp.iinfo(value.dtype).min if is_integer else -jnp.inf
        return Max(numpy.where(where, value, lowest).max(axis))

    weights = numpy.where(where, metric.weight, 0)
    total = (numpy.where(weights != 0, value, 0) * weights).sum(axis)
    weight = weights.sum(axis)
    return Mean(total / numpy.where(weight != 0, weight, jnp.nan), weight)
