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
from jaxdist.execution.loss.batch_axes import find_axes
from jaxdist.execution.loss.declared_metrics import FoundRows
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.step_spec import StepSpec
from jaxdist.execution.whole_batch.outline import Role
from jaxdist.execution.whole_batch.plan import OWNS, Parts, Plan, list_arguments, stack_over_parts
from jaxdist.execution.whole_batch.planning import find_split, plan_loss
from jaxdist.execution.whole_batch.programs import Arrays
from jaxdist.execution.whole_batch.tracing import locate_own_keys
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.utils.keys import is_key, wrapped_like
from jaxdist.worker import buckets
from jaxdist.worker.sequential_vmap import isolate

# Whether this worker takes part in the step; None if all do.
Active = jax.Array | None


def add_parts(
    spec: StepSpec, state: State, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    """The inputs of one worker with what its loss needs of the whole batch."""
    rows, plan = plan_loss(spec, find_split(spec, state), weights, inputs)
    if plan is None and not rows:
        return inputs
    zero = jnp.int32(0)
    scale = jnp.float32(1) if inputs.loss_scale is None else inputs.loss_scale
    parts = Parts(plan, rows, first=zero, first_key=zero, number=zero, scale=scale)
    if plan is None:
        return inputs._replace(parts=parts)

    microbatches = plan.split.microbatches
    if plan.split.is_global:
        parts = replace(parts, first=worker.index() * microbatches)
    if plan.outline.events.keys:
        parts = replace(parts, first_key=worker.global_index() * microbatches)
    parts = _gather_arguments(spec, plan, weights, inputs._replace(parts=parts), key)
    return _run_passes(spec, plan, weights, inputs._replace(parts=parts), key, active)


def _gather_arguments(
    spec: StepSpec, plan: Plan, weights: Weights, inputs: Inputs, key: jax.Array
) -> Parts:
    """The parts with the arrays of the whole batch that need no weights, and the keys of the first worker."""
    arguments = list_arguments(weights, inputs, key)
    leaves = plan.outline.events.leaves
    read = [i for i in plan.programs.list_tail_arguments() if leaves >> i & 1] if leaves else []
    batch = {i: arguments[i] for i in read}
    keys = {}
    if plan.outline.choices.shares_keys:
        keys = {i: arguments[i] for i in locate_own_keys(weights, inputs)}
    if plan.split.is_global and plan.split.workers > 1:
        axes = dict(
            enumerate(
                find_axes(spec.execution.batch_axes, inputs.batch), len(jax.tree.leaves(weights))
            )
        )
        batch = {i: worker.all_gather(x, axis=axes[i]) for i, x in batch.items()}
        keys = {i: _take_from_first_worker(x) for i, x in keys.items()}
    return replace(inputs.parts, batch=batch, keys=keys)


def _take_from_first_worker(key: jax.Array) -> jax.Array:
    data = jax.random.key_data(key) if is_key(key) else key
    return wrapped_like(key, worker.all_gather(data)[0])


def update_parts(
    spec: StepSpec, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    """The result of `add_parts` for other weights, as a line search needs it."""
    parts: Parts | None = inputs.parts
    if parts is None or parts.plan is None:
        return inputs
    if not (parts.plan.has_tail or any(x.runs_model for x in parts.plan.passes)):
        return inputs
    inputs = inputs._replace(
        parts=replace(parts, totals={}, shares={}, fed={}, tail=None, adjoints={})
    )
    return _run_passes(spec, parts.plan, lax.stop_gradient(weights), inputs, key, active)


def _run_passes(
    spec: StepSpec, plan: Plan, weights: Weights, inputs: Inputs, key: jax.Array, active: Active
) -> Inputs:
    workers = plan.split.workers

    def stack(function: Callable[..., Arrays], parts: Parts) -> Arrays:
        run = partial(spec.loss.map_parts, lambda *x: stack_over_parts(function(*x)))
        stacked = isolate(run)(weights, inputs._replace(parts=parts), key)
        return {bit: x.value for bit, x in stacked.items()}

    def call_once(function: Callable[..., Any], parts: Parts) -> Any:
        return isolate(partial(spec.loss.call, function))(
            weights, inputs._replace(parts=parts), key
        )

    def add_feedback(parts: Parts) -> Parts:
        bits = plan.list_common_feedback(parts)
        fed = call_once(partial(plan.compute_common_feedback, bits), parts) if bits else {}
        return replace(parts, fed=parts.fed | fed)

    parts = add_feedback(inputs.parts)
    for each in plan.passes:
        owns = stack(partial(plan.run_pass, each), parts)
        sources = {bit: plan.programs.totals[bit].source for bit in owns}
        totals = _merge_totals(plan, owns, workers, active)
        extremes = [
            b for b, x in sources.items() if x.kind in (Kind.MAX, Kind.MIN) and x.is_trained
        ]
        ties = {bit: (owns[bit] == totals[bit][None]).astype(owns[bit].dtype) for bit in extremes}
        fractions = _average(ties, workers, active)
        shares = {bit: ties[bit] / fractions[bit][None] for bit in extremes}
        parts = replace(parts, totals=parts.totals | totals, shares=parts.shares | shares)
        parts = add_feedback(parts)
    if plan.has_tail:
        parts = replace(parts, tail=call_once(plan.differentiate_tail, parts))
    for _ in range(plan.adjoint_passes):
        run = partial(spec.loss.map_parts, plan.find_adjoints)
        means = isolate(run)(weights, inputs._replace(parts=parts), key)
        adjoints = _average({bit: x[None] for bit, x in means.items()}, workers, active)
        parts = replace(parts, adjoints=plan.take_own_rows(adjoints, parts))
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
    metrics = plan.list_results(Role.METRIC, Role.WEIGHTED, Role.SUMMED, Role.DECLARED)
    state = plan.list_results(Role.STATE, Role.CARRIED)
    # With `workers=N`, each worker has the state of its own batch.
    groups = (
        [(metrics + state, workers)] if plan.split.is_global else [(metrics, workers), (state, 1)]
    )

    def compute(indices: list[int], weights: Weights, inputs: Inputs, key: jax.Array) -> Arrays:
        leaves = inputs.parts.make_whole(list_arguments(weights, inputs, key))
        return plan.programs.compute_results(indices, leaves, inputs.parts.totals)

    results = {}
    weights, inputs, key = arguments
    for indices, merged_workers in groups:
        own = {bit: owns[bit] for bit in plan.list_totals(indices) if bit in owns}
        totals = {bit: inputs.parts.totals[bit] for bit in plan.list_gathered(inputs.parts)}
        totals |= _merge_totals(plan, own, merged_workers, active)
        known = inputs._replace(parts=replace(inputs.parts, totals=totals))
        if indices:
            results |= isolate(partial(spec.loss.call, partial(compute, indices)))(
                weights, known, key
            )
    if plan.split.averages_sums:
        sums = results.keys() & set(plan.outline.sums)
        results |= {i: results[i].astype(float) / plan.split.workers for i in sums}
    if plan.split.is_global:
        results = {i: _take_share(plan, i, x, inputs.parts.first) for i, x in results.items()}
    return {plan.outline.results[i].path: x for i, x in results.items()}


def _take_share(plan: Plan, index: int, result: jax.Array, first: jax.Array) -> jax.Array:
    """What a worker reports of a result of the whole batch, if those of all workers are joined or added."""
    axis = plan.outline.rows.get(index)
    if axis is not None:
        rows = result.shape[axis] // plan.split.parts
        return lax.dynamic_slice_in_dim(result, first * rows, plan.split.microbatches * rows, axis)
    if plan.outline.results[index].role is Role.SUMMED:
        return jnp.where(first == 0, result, jnp.zeros_like(result))
    return result


def fill_aux(aux: dict[str, Any], results: dict[tuple[Any, ...], jax.Array]) -> dict[str, Any]:
    """Puts the results of `compute_later_results` in the place of their zeros."""

    def fill(path: tuple[Any, ...], x: Any) -> Any:
        if isinstance(x, FoundRows):
            return replace(x, value=fill(path, x.value))
        return results[path].astype(x.dtype) if path in results else x

    if OWNS not in aux:
        return aux
    others = {name: x for name, x in aux.items() if name != OWNS}
    return jax.tree.map_with_path(fill, others, is_leaf=lambda x: isinstance(x, FoundRows))


def _merge_totals(plan: Plan, owns: Arrays, workers: int, active: Active) -> Arrays:
    """The totals from the stacked values of this worker's microbatches."""
    totals = plan.programs.totals
    rows = {bit: x for bit, x in owns.items() if totals[bit].layout is not None}
    others = {bit: x for bit, x in owns.items() if bit not in rows}
    merged = _merge(others, {bit: totals[bit].source for bit in others}, workers, active)
    for bit, x in rows.items():
        if plan.split.is_global and workers > 1:
            x = worker.all_gather(x, axis=0)
        elif len(x) < plan.split.parts:  # The replay of one worker has no other rows.
            x = jnp.concatenate([x] * plan.split.workers)
        merged[bit] = plan.programs.join(bit, x)
    return merged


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
