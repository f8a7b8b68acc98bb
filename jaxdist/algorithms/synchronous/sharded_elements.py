"""Runs the optimizer of `sharded_all_reduce` on equal shards of every leaf."""

from functools import partial

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import apply
from jaxdist.algorithms.optax_tools import sharded_totals
from jaxdist.algorithms.optax_tools.elementwise import (
    STRUCTURE_ERRORS,
    explain_difference,
    is_same_on_shards,
    trace_optimizer,
)
from jaxdist.communication.reduction import shards
from jaxdist.jaxprs.editing import make_slicer
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.sequential_vmap import isolate
from jaxdist.worker.shapes import cached_eval_shape


def find_totals(
    inner: optax.GradientTransformation, params: Params, workers: int
) -> list[sharded_totals.Total] | None:
    """The totals that an optimizer needs to run on shards; None if it needs whole leaves."""
    rows = cached_eval_shape(shards.rows, params, workers)
    shard_shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), rows)
    with jax.numpy_dtype_promotion("standard"):
        whole = trace_optimizer(inner, params)
        try:
            on_shards = trace_optimizer(inner, shard_shapes)
        except STRUCTURE_ERRORS:  # the optimizer works only for certain shapes
            return None
        if explain_difference(whole, on_shards, params, range(len(whole.shapes))) is None:
            return []
        whole = sharded_totals.separate_totals(whole, every=True)
        on_shards = sharded_totals.separate_totals(on_shards, every=True)

    if not whole.totals or whole.totals != on_shards.totals:
        return None
    reduced_leaves = [total.leaf for total in whole.totals]
    if not is_same_on_shards(whole.optimizer, on_shards.optimizer, reduced_leaves):
        return None
    return whole.totals


def step_shard(
    inner: optax.GradientTransformation,
    mean: PyTree,
    state: PyTree,
    params: Params,
    *,
    value: jax.Array | None,
    has_totals: bool,
) -> tuple[PyTree, PyTree]:
    """This worker's shard of the new parameters and its new state, from its shard of the mean gradient."""
    x = shards.take_own_shard(params)
    if has_totals:
        updates, new_state = _update_with_totals(inner, mean, state, x, params, value)
        y = optax.apply_updates(x, updates)
    else:
        y, new_state = apply(inner, mean, state, x, value=worker.mean(value))

    def repair_padding(new: jax.Array, old: jax.Array, whole: jax.ShapeDtypeStruct) -> jax.Array:
        workers = worker.count()
        is_flat = shards.choose_shard_axis(whole.shape, workers) is None
        shard_size = (whole.size + workers - 1) // workers
        if is_flat and new.shape == (shard_size,):
            return shards.with_finite_padding(new, old, whole.size)
        return new

    new_state = jax.tree.map(jnp.asarray, new_state)
    whole_shapes = jax.eval_shape(inner.init, params)
    return y, jax.tree.map(repair_padding, new_state, state, whole_shapes)


def _update_with_totals(
    inner: optax.GradientTransformation,
    mean: PyTree,
    state: PyTree,
    x: PyTree,
    params: Params,
    value: jax.Array | None,
) -> tuple[PyTree, PyTree]:
    """`inner.update` on the shards x of `params`, with its totals computed over all workers."""
    program = trace_optimizer(inner, x, state, with_loss=value is not None)
    optimizer, totals, _ = sharded_totals.separate_totals(program, every=True)
    slice_results = make_slicer(optimizer.update)

    # The jaxpr maps (x, gradients, loss, state, totals) to (updates, state, operands of the totals).
    inputs = jax.tree.leaves((x, mean, jnp.zeros(()), state))
    loss_index = 2 * len(optimizer.shapes)
    first_operand = len(jax.tree.leaves((x, state)))
    if loss_index in slice_results(range(first_operand + len(totals))).reads:
        inputs[loss_index] = worker.mean(value).astype(float)

    # Only flattened leaves have padding, which must not count in a total.
    masks = []
    for shape, whole in zip(optimizer.shapes, jax.tree.leaves(params), strict=True):
        is_flat = shards.choose_shard_axis(whole.shape, worker.count()) is None
        masks.append(shards.mask_data_rows(shape[0], whole.size) if is_flat else None)

    def reduce_locally(indices: list[int], total_values: list[jax.Array]) -> list[jax.Array]:
        compute_operands = slice_results([first_operand + k for k in indices])

        def reduced(
            arguments: dict[int, jax.Array], masks: list[jax.Array | None]
        ) -> list[jax.Array]:
            pairs = zip(indices, compute_operands(arguments), strict=True)
            return [totals[k].of(operand, masks[totals[k].leaf]) for k, operand in pairs]

        return isolate(reduced)(dict(enumerate(inputs + total_values)), masks)

    total_values = sharded_totals.all_reduce_totals(totals, reduce_locally)

    # `jax.jit` needs a weak reference to the function, which a tuple does not allow.
    update = partial(slice_results(range(first_operand)))
    results = isolate(update)(dict(enumerate(inputs + total_values)))
    return jax.tree.structure((x, state)).unflatten(results)
