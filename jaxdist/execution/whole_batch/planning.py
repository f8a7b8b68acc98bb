"""Traces a loss for a part of its batch and for the whole, and makes its plan."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.shared_model import shares_model
from jaxdist.algorithms.local_updates import privacy
from jaxdist.execution.checks.allowed import refuse_unless_allowed
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.batch_axes import resize_shapes, select_examples
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.loss.worker_traces import cast_shapes
from jaxdist.execution.step_spec import StepSpec, microbatch_shapes, name_workers
from jaxdist.execution.whole_batch.outline import LOSS, Outline, Role, list_results, outline_loss
from jaxdist.execution.whole_batch.plan import Plan, Split
from jaxdist.execution.whole_batch.programs import Programs
from jaxdist.execution.worker_map import STATE_AXES
from jaxdist.jaxprs import list_output_types
from jaxdist.jaxprs.traversal import trace_flat
from jaxdist.utils.result_warnings import ignore_warnings

# With this name in `allow=`, each part of a batch has a loss of its own.
REFUSAL = "split_batch"
# A loss that needs more forward passes before its gradient is rejected.
MOST_PASSES = 6


class Planned(NamedTuple):
    """What the parts of a batch have to do besides averaging their results.

    Attributes:
      rows: the path in aux and the axis of each array that has a row for each example.
      outline: that of the loss; None if there is no whole batch.
      plan: None if the mean of the parts is right.
    """

    rows: declared_metrics.RowAxes = ()
    outline: Outline | None = None
    plan: Plan | None = None


def find_split(spec: StepSpec, state: State) -> Split:
    """How a step splits its batch. Call it inside the map over workers, with the state of one of them."""
    algorithm = spec.algorithm
    # A robust aggregator must not let one worker scale the gradients of the others.
    is_apart = algorithm.features.is_robust or bool(privacy.bounds(state.shared, state.local))
    if spec.workers == 1 or is_apart or not shares_model(algorithm, state):
        return Split(spec.execution.accumulate)
    return Split(spec.execution.accumulate, spec.workers, spec.axes.is_written_for_global_batches)


def trace_split(spec: StepSpec, over_workers: Callable[..., Any], state: State) -> Split:
    """`find_split` for the state of all workers, or its shapes."""
    if spec.workers == 1:
        return Split(spec.execution.accumulate)
    splits = []

    def ask(state: State) -> jax.Array:
        splits.append(find_split(spec, state))
        return state.step

    trace_flat(over_workers(ask, (STATE_AXES,), None), state)
    return splits[0]


def plan_loss(spec: StepSpec, split: Split, weights: Weights, inputs: Inputs) -> Planned:
    """The plan for the arguments of one worker, or their shapes. Call it under the mesh of a worker."""
    plans = spec.loss.plans
    if plans is None or spec.loss.is_private or spec.workers == split.microbatches == 1:
        return Planned()
    arguments = _make_part_shapes(spec, weights, inputs)
    part = spec.traced.trace(*arguments)
    key = id(part), split  # The loss keeps its traces.
    if key not in plans:
        plans[key] = _make_plan(spec, split, part, arguments)
    return plans[key]


def outline_two_parts(
    spec: StepSpec, split: Split, weights: Weights, inputs: Inputs
) -> tuple[LossTrace, Outline] | None:
    """The trace and the outline of a batch of two parts; None if the loss takes no such batch."""
    arguments = _make_part_shapes(spec, weights, inputs)
    part = spec.traced.trace(*arguments)
    double = _trace_larger(spec, part, arguments, times=2)
    if double is None:
        return None
    skipped = _list_own_state(split, part, arguments)
    return double, outline_loss(
        part, double, arguments, parts=2, is_larger=split.parts > 1, skipped=skipped
    )


def _make_part_shapes(spec: StepSpec, weights: Weights, inputs: Inputs) -> tuple[Weights, Inputs]:
    batch = microbatch_shapes(spec, inputs.batch)
    return cast_shapes(spec, weights, inputs._replace(batch=batch, loss_scale=None, parts=None))


def _make_plan(
    spec: StepSpec, split: Split, part: LossTrace, arguments: tuple[Weights, Inputs]
) -> Planned:
    is_merged = split.microbatches * split.workers > 1 and REFUSAL not in spec.execution.allow
    if not is_merged and not _may_have_rows(spec, part, arguments):
        return Planned()
    times = split.parts if split.parts > 1 else max(split.workers, 2)
    whole = _trace_larger(spec, part, arguments, times=times)
    if whole is None:
        return Planned()
    rows = _find_rows(part, whole, arguments)
    if not is_merged:
        return Planned(rows)

    is_larger = split.parts > 1
    skipped = _list_own_state(split, part, arguments)
    outline = outline_loss(
        part, whole, arguments, parts=times, is_larger=is_larger, skipped=skipped
    )
    if outline.normalizes_one_term:
        refuse_unless_allowed(
            REFUSAL,
            f"{part.name} normalizes each feature over the examples, but {describe_split(spec, split)} of a "
            "single example, whose normalized features are zero; use larger parts, or a layer or group norm",
            spec.execution.allow,
        )
    if not (outline.from_totals or outline.feedback):
        return Planned(rows, outline)

    plan = _plan_true_totals(spec, split, part, arguments, outline)
    if plan is None:
        programs = Programs(outline, part.program, whole.program if is_larger else None)
        plan = Plan(split, part.result, outline, programs)
    if plan.is_circular or sum(each.runs_model for each in plan.passes) > MOST_PASSES:
        refuse_unless_allowed(
            REFUSAL,
            f"{part.name} passes sums over all examples back to the examples again and again, as a Sinkhorn "
            f"iteration does, but {describe_split(spec, split)}; write {suggest_whole_batch(spec, split)}",
            spec.execution.allow,
        )
    return Planned(rows, outline, plan)


def _plan_true_totals(
    spec: StepSpec, split: Split, part: LossTrace, arguments: tuple[Weights, Inputs], own: Outline
) -> Plan | None:
    """With `workers=N`, the plan for a loss that does not grow with its batch; None for any other.

    The mean of the workers' counts would spoil `maximum(count, 1)` or `count - 1`. What is a mean over the
    workers in the outline of a worker's `own` batch stays one.
    """
    roles = {own.results[i].role for i in own.from_totals}
    if split.is_global or split.workers == 1 or roles & {Role.STATE, Role.CARRIED}:
        return None
    split = split._replace(is_global=True, averages_sums=True)
    whole = _trace_larger(spec, part, arguments, times=split.parts)
    if whole is None:
        return None

    changed = {*own.from_totals, *own.with_feedback}
    skipped = [
        i for i, x in enumerate(own.results) if i not in changed and x.role is not Role.WEIGHTED
    ]
    outline = outline_loss(
        part, whole, arguments, parts=split.parts, is_larger=True, skipped=skipped
    )
    loss = outline.from_totals.get(LOSS)
    if (loss is not None and loss.degree > 0) or any(
        bit & outline.of_others for bit in outline.feedback
    ):
        return None
    return Plan(split, part.result, outline, Programs(outline, part.program, whole.program))


def describe_split(spec: StepSpec, split: Split) -> str:
    """Names the options that split the batch."""
    options = [name_workers(spec)] if split.workers > 1 else []
    if split.microbatches > 1:
        options.append(f"accumulate={split.microbatches}")
    return f"with {' and '.join(options)} the batch has {split.workers * split.microbatches} parts"


def suggest_whole_batch(spec: StepSpec, split: Split) -> str:
    """What to write so that the loss sees its whole batch."""
    options = []
    if split.workers > 1:
        call = f"jd.execute without {name_workers(spec)}, on global batches"
        of_run = f"workers=1, spread_examples=True and a batch {spec.workers} times as large"
        options.append(of_run if spec.is_of_run else call)
    if split.microbatches > 1:
        options.append("accumulate=1")
    return ", and ".join(options)


def _list_own_state(split: Split, part: LossTrace, arguments: tuple[Weights, Inputs]) -> list[int]:
    """With `workers=N`, each worker has the state of its own batch."""
    results = list_results(part, arguments[1].batch)
    is_own = split.parts == 1
    return [i for i, x in enumerate(results) if is_own and x.role is Role.STATE]


def _trace_larger(
    spec: StepSpec, part: LossTrace, arguments: tuple[Weights, Inputs], *, times: int
) -> LossTrace | None:
    """None if a part is no slice of a larger batch, as a graph is, or if the loss is written for one size."""
    weights, inputs = arguments
    axes, rows = select_examples(spec.execution.batch_axes, inputs.batch)
    if not rows:
        return None
    batch = resize_shapes(inputs.batch, axes, times=times)
    try:
        with ignore_warnings():
            whole = spec.traced.trace(*cast_shapes(spec, weights, inputs._replace(batch=batch)))
    except Exception:  # A loss may fail for other shapes in any way.
        return None
    return whole if jax.tree.structure(whole.result) == jax.tree.structure(part.result) else None


def _list_metrics(part: LossTrace, arguments: tuple[Weights, Inputs]) -> dict[int, Any]:
    results = list_results(part, arguments[1].batch)
    return {i: x.path for i, x in enumerate(results) if x.role in (Role.METRIC, Role.CARRIED)}


def _may_have_rows(spec: StepSpec, part: LossTrace, arguments: tuple[Weights, Inputs]) -> bool:
    """Whether it is worth a second trace to find out."""
    if spec.execution.accumulate == 1 and spec.execution.metrics == "workers":
        return False
    _, rows = select_examples(spec.execution.batch_axes, arguments[1].batch)
    results = list_output_types(part.program)
    avals = [results[i] for i in _list_metrics(part, arguments)]
    return bool(rows) and any(length % rows == 0 for x in avals for length in x.shape)


def _find_rows(
    part: LossTrace, whole: LossTrace, arguments: tuple[Weights, Inputs]
) -> declared_metrics.RowAxes:
    rows = []
    results = [list_output_types(trace.program) for trace in (part, whole)]
    for i, path in _list_metrics(part, arguments).items():
        own, larger = (types[i].shape for types in results)
        if own != larger:
            axes = [axis for axis in range(len(own)) if own[axis] != larger[axis]]
            rows.append((path, axes[0] if len(own) == len(larger) else None))
    return tuple(rows)
