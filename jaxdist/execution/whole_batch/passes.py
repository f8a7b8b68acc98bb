"""Computes the totals of a batch: before the gradient for the loss, and after it for the metrics."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.step_spec import StepSpec
from jaxdist.execution.whole_batch.outline import Role
from jaxdist.execution.whole_batch.plan import OWNS, Parts, Plan, list_arguments, stack_over_parts
from jaxdist.execution.whole_batch.planning import find_split, plan_loss
from jaxdist.execution.whole_batch.programs import Arrays
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.worker import buckets
from jaxdist.worker.sequential_vmap import isolate

# Whether this worker takes part in the step; None if all do.
Active = jax.Array | None


def add_parts(
    spec: StepSpec, state: State, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    """The inputs of one worker with what its loss needs of the whole batch."""
    rows, _, plan = plan_loss(spec, find_split(spec, state), weights, inputs)
    if plan is None and not rows:
        return inputs
    first = jnp.int32(0)
    if plan is not None and plan.split.is_global:
        first = worker.index() * plan.split.microbatches
    inputs = inputs._replace(parts=Parts(plan, rows, first=first, number=jnp.int32(0)))
    return inputs if plan is None else _run_passes(spec, plan, weights, inputs, key, active)


def update_parts(
    spec: StepSpec, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    """The result of `add_parts` for other weights, as a line search needs it."""
    parts: Parts | None = inputs.parts
    if parts is None or parts.plan is None or not any(x.runs_model for x in parts.plan.passes):
        return inputs
    inputs = inputs._replace(parts=replace(parts, totals={}, shares={}, adjoints={}))
    return _run_passes(spec, parts.plan, lax.stop_gradient(weights), inputs, key, active)


def _run_passes(
    spec: StepSpec, plan: Plan, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    workers = plan.split.workers

    def stack(function: Callable[..., Arrays], parts: Parts) -> Arrays:
        run = partial(spec.loss.map_parts, lambda *x: stack_over_parts(function(*x)))
        stacked = isolate(run)(weights, inputs._replace(parts=parts), key)
        return {bit: x.value for bit, x in stacked.items()}

    parts: Parts = inputs.parts
    for each in plan.passes:
        owns = stack(partial(plan.run_pass, each), parts)
        sources = {bit: plan.programs.totals[bit].source for bit in owns}
        totals = _merge(owns, sources, workers, active)
        extremes = [b for b, x in sources.items() if x.kind is not Kind.SUM and x.is_trained]
        ties = {bit: (owns[bit] == totals[bit][None]).astype(owns[bit].dtype) for bit in extremes}
        fractions = _average(ties, workers, active)
        shares = {bit: ties[bit] / fractions[bit][None] for bit in extremes}
        parts = replace(parts, totals=parts.totals | totals, shares=parts.shares | shares)
    for _ in range(plan.adjoint_passes):
        parts = replace(parts, adjoints=_average(stack(plan.find_adjoints, parts), workers, active))
    return inputs._replace(parts=parts)


def compute_later_results(
    spec: StepSpec,
    aux: dict[str, Any],
    arguments: tuple[Weights, Inputs, jax.Array],
    active: Active,
    *,
    communicates: bool = True,
) -> dict[tuple[Any, ...], jax.Array]:
    """The metrics and the state that come from totals, by their paths in aux."""
    if OWNS not in aux:
        return {}
    plan: Plan = arguments[1].parts.plan
    owns = {bit: x.value for bit, x in aux[OWNS].items()}
    workers = plan.split.workers if communicates else 1
    metrics = plan.list_results(Role.METRIC, Role.WEIGHTED)
    state = plan.list_results(Role.STATE, Role.CARRIED)
    # With `workers=N`, each worker has the state of its own batch.
    groups = (
        [(metrics + state, workers)] if plan.split.is_global else [(metrics, workers), (state, 1)]
    )

    def compute(indices: list[int], weights: Weights, inputs: Inputs, key: jax.Array) -> Arrays:
        leaves = list_arguments(weights, inputs, key)
        return plan.programs.compute_results(indices, leaves, inputs.parts.totals)

    results = {}
    weights, inputs, key = arguments
    for indices, merged_workers in groups:
        sources = {bit: plan.programs.totals[bit].source for bit in plan.list_totals(indices)}
        totals = _merge({bit: owns[bit] for bit in sources}, sources, merged_workers, active)
        known = inputs._replace(parts=replace(inputs.parts, totals=totals))
        if indices:
            results |= isolate(partial(spec.loss.call, partial(compute, indices)))(
                weights, known, key
            )
    if plan.split.averages_sums:
        sums = results.keys() & set(plan.outline.sums)
        results |= {i: results[i].astype(float) / plan.split.workers for i in sums}
    return {plan.outline.results[i].path: x for i, x in results.items()}


def fill_aux(aux: dict[str, Any], results: dict[tuple[Any, ...], jax.Array]) -> dict[str, Any]:
    """Puts the results of `compute_later_results` in the place of their zeros."""

    def fill(path: tuple[Any, ...], x: jax.Array) -> jax.Array:
        return results[path].astype(x.dtype) if path in results else x

    if OWNS not in aux:
        return aux
    return jax.tree.map_with_path(fill, {name: x for name, x in aux.items() if name != OWNS})


def _average(stacked: Arrays, workers: int, active: Active) -> Arrays:
    return _merge(stacked, dict.fromkeys(stacked, Value(Kind.SUM)), workers, active)


def _merge(stacked: Arrays, sources: dict[int, Value], workers: int, active: Active) -> Arrays:
    """The totals of all microbatches, of this worker or of all that take part."""
    active = active if workers > 1 else None
    sums = {}
    totals = {}
    for bit, x in stacked.items():
        source = sources[bit]
        if source.kind is Kind.SUM:
            factor = (source.ratio or 0) / (len(x) * workers)
            is_integer = jnp.issubdtype(x.dtype, jnp.integer)
            if is_integer and (active is not None or not math.isclose(factor, 1)):
                x = x.astype(float)  # A mean of counts is no whole number.
            total = worker.ordered_sum(x)
            sums[bit] = total if math.isclose(factor, 1) else total * factor
        else:
            totals[bit] = _find_extreme(x, source.kind, workers, active)
    return totals | (_sum_over_workers(sums, active) if workers > 1 and sums else sums)


def _sum_over_workers(sums: Arrays, active: Active) -> Arrays:
    """Workers that take no part count as if they were like the others."""
    terms: Any = (sums, ())
    if active is not None:
        terms = jax.tree.map(lambda x: jnp.where(active, x, 0), (sums, jnp.float32(1)))
    buffers, unpack = buckets.pack(terms)
    totals, count = unpack(worker.sum(buffers))
    if active is None:
        return totals
    return jax.tree.map(
        lambda x: x * (worker.count() / jnp.maximum(count, 1)).astype(x.dtype), totals
    )


def _find_extreme(stacked: jax.Array, kind: Kind, workers: int, active: Active) -> jax.Array:
    reduce = jnp.max if kind is Kind.MAX else jnp.min
    own = reduce(stacked, 0)
    if workers == 1:
        return own
    values = worker.all_gather(own)
    if active is not None:
        is_active = worker.all_gather(active)
        is_counted = jnp.expand_dims(is_active, range(1, values.ndim))
        values = jnp.where(is_counted, values, values[is_active.argmax()][None])
    return reduce(values, 0)
