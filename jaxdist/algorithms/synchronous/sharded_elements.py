"""Runs the optimizer of `sharded_all_reduce` on equal shards of every leaf."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import apply
from jaxdist.algorithms.optax_tools import sharded_totals
from jaxdist.algorithms.optax_tools.elementwise import (
    STRUCTURE_ERRORS,
    difference,
    is_same_on_shards,
    traced,
)
from jaxdist.communication.reduction import shards
from jaxdist.jaxprs.editing import slicer
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.sequential_vmap import isolated
from jaxdist.worker.shapes import cached_eval_shape


def totals_of(
    inner: optax.GradientTransformation, params: Params, workers: int
) -> list[sharded_totals.Total] | None:
    """The totals that an optimizer needs to run on shards; None if it needs whole leaves."""
    rows = cached_eval_shape(shards.rows, params, workers)
    part = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), rows)
    with jax.numpy_dtype_promotion("standard"):
        whole = traced(inner, params)
        try:
            on_shards = traced(inner, part)
        except STRUCTURE_ERRORS:  # the optimizer works only for certain shapes
            return None
        if difference(whole, on_shards, params, range(len(whole.shapes))) is None:
            return []
        a, b = (sharded_totals.separate_totals(x, every=True) for x in (whole, on_shards))
    same = a.totals == b.totals and is_same_on_shards(
        a.optimizer, b.optimizer, [x.leaf for x in a.totals]
    )
    return a.totals if same and a.totals else None


def stepped(
    inner: optax.GradientTransformation,
    mean: PyTree,
    state: PyTree,
    params: Params,
    *,
    value: jax.Array | None,
    has_totals: bool,
) -> tuple[PyTree, PyTree]:
    """This worker's shard of the new parameters and its new state, from its shard of the mean gradient."""
    x = shards.share(params)
    if has_totals:
        updates, new = _update_with_totals(inner, mean, state, x, params, value)
        y = optax.apply_updates(x, updates)
    else:
        y, new = apply(inner, mean, state, x, value=worker.mean(value))

    def repaired(new: Any, old: Any, whole: Any) -> Any:
        is_flat = shards.axis_of(whole.shape, worker.count()) is None
        if is_flat and new.shape == (-(-whole.size // worker.count()),):
            return shards.with_finite_padding(new, old, whole.size)
        return new

    return y, jax.tree.map(
        repaired, jax.tree.map(jnp.asarray, new), state, jax.eval_shape(inner.init, params)
    )


def _update_with_totals(
    inner: optax.GradientTransformation,
    mean: PyTree,
    state: PyTree,
    x: PyTree,
    params: Params,
    value: jax.Array | None,
) -> tuple[PyTree, PyTree]:
    program = traced(inner, x, state, with_loss=value is not None)
    optimizer, needed, _ = sharded_totals.separate_totals(program, every=True)
    cut, n = slicer(optimizer.update), len(optimizer.shapes)
    given = jax.tree.leaves((x, mean, jnp.zeros(()), state))
    count = len(given) - n - 1  # the number of results: the updates and the state leaves
    if 2 * n in cut(range(count + len(needed))).reads:
        given[2 * n] = worker.mean(value).astype(float)
    real = [
        shards.unpadded(shape[0], whole.size)
        if shards.axis_of(whole.shape, worker.count()) is None
        else None
        for shape, whole in zip(optimizer.shapes, jax.tree.leaves(params), strict=True)
    ]

    def of_stage(indices: list[int], known: list[jax.Array]) -> list[jax.Array]:
        operands = cut([count + k for k in indices])

        def reduced(arguments: dict[int, jax.Array], real: list[Any]) -> list[jax.Array]:
            pairs = zip(indices, operands(arguments), strict=True)
            return [needed[k].of(x, real[needed[k].leaf]) for k, x in pairs]

        return isolated(reduced)(dict(enumerate([*given, *known])), real)

    known = sharded_totals.all_reduce_totals(needed, of_stage)
    # `jax.jit` needs a weak reference to the function, which a tuple does not allow.
    results = isolated(partial(cut(range(count))))(dict(enumerate([*given, *known])))
    return jax.tree.structure((x, state)).unflatten(results)
