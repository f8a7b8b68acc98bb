"""Gradient accumulation: averages a function over the microbatches of a batch, one after the other."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.data.example_axes import (
    LeafAxes,
)
from jaxdist.execution.loss import counters, declared_metrics
from jaxdist.type_aliases import PyTree
from jaxdist.worker import layout
from jaxdist.worker.precision import upcast

# One step of the scan: the leaves that hold examples, by their index, and the number of the microbatch.
Microbatch = tuple[dict[int, jax.Array], jax.Array]


def average_over_microbatches(
    function: Callable[[PyTree, jax.Array, jax.Array | int], PyTree],
    batch: PyTree,
    key: jax.Array,
    *,
    example_axes: LeafAxes,
    count: int,
    axis: int = 0,
) -> PyTree:
    """The mean of `function(microbatch, key, number)` in float32 or wider; that of integers is rounded.

    Args:
      function: returns a pytree of arrays, and of declared metrics, which are merged in their own way.
      batch: the examples of one worker, or with `axis=1` of several.
      key: the key, or with `axis=1` one key per worker; folded with the number of the microbatch.
      example_axes: those of one worker's leaves. Leaves without examples go whole to every microbatch.
      count: number of microbatches.
      axis: 0 for one worker, 1 for leaves `[workers, examples, ...]`.
    """
    leaves, structure = jax.tree.flatten(batch)
    split_axes = {i: axis + x for i, x in enumerate(example_axes) if x is not None}
    if count == 1:
        # A batch that the devices cannot share evenly arrives whole on each of them.
        sizes = layout.axes()
        has_free_axis = not sizes.keys().isdisjoint(layout.get_example_axes().free)
        for i, split_axis in split_axes.items():
            is_uneven = leaves[i].shape[split_axis] % layout.count_example_devices(sizes) > 0
            if layout.EXAMPLES in sizes or (has_free_axis and is_uneven):
                leaves[i] = layout.split_examples(leaves[i], split_axis)
        return function(jax.tree.unflatten(structure, leaves), key, 0)

    split_leaves = {i: _split(leaves[i], count, split_axis) for i, split_axis in split_axes.items()}
    microbatches = (split_leaves, jnp.arange(count))
    fold_in = jax.random.fold_in if axis == 0 else jax.vmap(jax.random.fold_in, (0, None))

    def evaluate(microbatch: Microbatch) -> tuple[PyTree, list[declared_metrics.Declared]]:
        examples, number = microbatch
        all_leaves = [examples.get(i, x) for i, x in enumerate(leaves)]
        results = function(jax.tree.unflatten(structure, all_leaves), fold_in(key, number), number)
        return declared_metrics.split(results)

    def to_term(x: jax.Array) -> jax.Array:
        if counters.is_integer(x):
            return worker.integer_terms(x, count)
        return upcast(x)

    def to_mean(total: jax.Array, result: jax.ShapeDtypeStruct) -> jax.Array:
        if counters.is_integer(result):
            return worker.integer_mean_of(total, count, result.dtype)
        return (total / count).astype(result.dtype)

    def add(totals: PyTree, microbatch: Microbatch) -> tuple[PyTree, PyTree]:
        results, declared = evaluate(microbatch)
        return jax.tree.map(lambda total, x: total + to_term(x), totals, results), declared

    input_shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), microbatches)
    result_shapes, _ = jax.eval_shape(evaluate, input_shapes)
    term_shapes = jax.eval_shape(lambda results: jax.tree.map(to_term, results), result_shapes)
    zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), term_shapes)

    totals, declared = lax.scan(add, zeros, microbatches)
    means = jax.tree.map(to_mean, totals, result_shapes)
    declared = jax.tree.map(lambda x: jnp.moveaxis(x, 0, axis), declared)
    return declared_metrics.fill(means, [declared_metrics.merge(x, axis) for x in declared])


def _split(x: jax.Array, count: int, axis: int) -> jax.Array:
    """Splits the examples along `axis` into microbatches, which are stacked along a new leading axis."""
    size = x.shape[axis] // count
    x = x.reshape(*x.shape[:axis], count, size, *x.shape[axis + 1 :])
    x = jnp.moveaxis(x, axis, 0)

    # Without this constraint, each microbatch stays on the few devices that hold its rows.
    return layout.split_examples(x, axis + 1)
