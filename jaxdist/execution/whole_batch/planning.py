"""Decides how the parts of a batch compute a loss, or rejects it."""

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.shared_model import shares_model
from jaxdist.algorithms.local_updates import privacy
from jaxdist.errors import Refused
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.batch_axes import select_examples
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.step_spec import StepSpec
from jaxdist.execution.whole_batch import refusals
from jaxdist.execution.whole_batch.choices import Choices, Keep
from jaxdist.execution.whole_batch.events import Doubt, Mixing
from jaxdist.execution.whole_batch.outline import LOSS, Outline, Role, Traces, outline_loss
from jaxdist.execution.whole_batch.plan import Plan, Split, order_passes
from jaxdist.execution.whole_batch.programs import Programs
from jaxdist.execution.whole_batch.tracing import Part
from jaxdist.execution.worker_map import STATE_AXES
from jaxdist.jaxprs.traversal import trace_flat

# A loss that needs more forward passes before its gradient is rejected.
MOST_PASSES = 6


class Planned(NamedTuple):
    """What the parts of a batch have to do besides averaging their results.

    Attributes:
      rows: the path in aux and the axis of each array that has a row for each example.
      plan: None if the mean of the parts is right.
    """

    rows: declared_metrics.RowAxes = ()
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
    is_alone = spec.workers == split.microbatches == 1 and not spec.first
    if plans is None or spec.loss.is_private or is_alone:
        return Planned()
    part = Part(spec, weights, inputs)
    key = id(part.trace), split  # The loss keeps its traces.
    if key not in plans:
        is_shrunk = part.trace.notes.shape_error is not None
        plans[key] = _plan_shrunk_loss(part, split) if is_shrunk else _make_plan(part, split)
    return plans[key]


def _plan_shrunk_loss(part: Part, split: Split) -> Planned:
    """The whole batch has to compute all that a part is too small for."""
    with contextlib.suppress(Refused):
        planned = _make_plan(part, split)
        if planned.plan is not None and not planned.plan.programs.has_stand_in:
            return planned
    raise refusals.make_size_error(part) from part.trace.notes.shape_error


def _make_plan(part: Part, split: Split) -> Planned:
    allow = part.spec.execution.allow
    if split.microbatches * split.workers == 1 or refusals.SPLIT_BATCH in allow:
        return _plan_separate_losses(part, split)
    if split.workers > 1 and not split.is_global:
        return _plan_own_batches(part, split)

    whole = part.trace_larger(split.parts)
    if isinstance(whole, Exception):
        raise refusals.make_trace_error(part, split, whole) from whole
    traces = part.describe(whole, split.parts)._replace(shares_state=split.workers > 1)
    outline = _outline(part, split, traces)
    if outline.solved and split.workers > 1 and part.spec.algorithm.active is not None:
        refusals.reject_absent_workers(part, outline.solved[0])
        if split.microbatches > 1:
            return _make_plan(part, Split(split.microbatches))
        outline = _outline(part, split, traces, Keep.ALL)
    return _finish(part, split, traces, outline)


def _outline(part: Part, split: Split, traces: Traces, keep: Keep = Keep.NOTHING) -> Outline:
    """The outline that keeps least within the parts, and needs few enough passes."""
    if refusals.MIXING in part.spec.execution.allow:
        keep = max(keep, Keep.MODEL)
    attempts = [Choices(keep), Choices(keep, gathers_for_sums=True)]
    if keep:
        attempts.append(Choices(max(keep, Keep.SUMS_IN_MODEL), gathers_for_sums=True))

    first = None
    for choices in attempts:
        outline = outline_loss(traces, choices)
        first = first or outline
        if outline.order_reader:
            return outline
        passes = order_passes(outline)
        is_cheap = passes is not None and sum(x.runs_model for x in passes) <= MOST_PASSES
        is_worse = outline.failures.keys() - first.failures.keys()
        if (is_cheap and not is_worse) or (LOSS in first.failures and not keep):
            refusals.check_outline(part, split, outline)
            return outline
    assert first is not None
    raise refusals.make_passes_error(part, split, first)


def _finish(part: Part, split: Split, traces: Traces, outline: Outline) -> Planned:
    rows = part.find_rows(traces.whole)
    if not (outline.from_totals or outline.feedback):
        return Planned(rows)
    whole = traces.whole.program if traces.is_larger else None
    programs = Programs(outline, part.trace.program, whole)
    return Planned(rows, Plan(split, part.trace.result, outline, programs))


def _trace_more_examples(part: Part, times: int) -> LossTrace | None:
    """A trace that shows which arrays have examples. Shorter arrays of floats may have none."""
    whole = part.trace_larger(times)
    if isinstance(whole, Exception) and len(part.lengths) > 1:
        whole = _trace_longest_arrays(part, times)
    return None if isinstance(whole, Exception) else whole


def _trace_longest_arrays(part: Part, times: int) -> LossTrace | Exception:
    axes, rows = select_examples(part.spec.execution.batch_axes, part.inputs.batch)
    return part.trace_larger(times, axes) if rows else ValueError("a batch of graphs")


def _plan_separate_losses(part: Part, split: Split) -> Planned:
    """Each part has a loss of its own, but still needs its own random numbers."""
    spec = part.spec
    is_cut = spec.axes.has_global_batches or split.microbatches > 1
    has_two_lengths = is_cut and len(part.lengths) > 1
    needs_analysis = part.may_share_draws() or has_two_lengths
    times = max(split.parts, 2)
    whole = _trace_more_examples(part, times) if needs_analysis or part.may_have_rows() else None
    if whole is None:
        return Planned()
    if not needs_analysis:
        return Planned(part.find_rows(whole))

    traces = part.describe(whole, times, has_own_keys=not is_cut)
    traces = traces._replace(is_larger=False, skipped=range(len(part.results)))
    outline = outline_loss(traces, Choices())
    doubts = outline.events.select(Doubt, outline.of_others).values()
    if has_two_lengths and any(x.reads_order and x.mixing is Mixing.CERTAIN for x in doubts):
        raise refusals.make_lengths_error(part)
    return _finish(part, Split(split.microbatches), traces, outline)


def _plan_own_batches(part: Part, split: Split) -> Planned:
    """With `workers=N`, each worker has a batch of its own, which may be no slice of a larger one."""
    microbatches = split.microbatches
    times = microbatches if microbatches > 1 else split.workers
    whole = part.trace_larger(times) if microbatches > 1 else _trace_more_examples(part, times)
    if not isinstance(whole, LossTrace):
        return _make_plan(part, Split(microbatches))
    traces = _describe_own_batches(part, split, whole, times)
    own = _outline(part, split, traces)

    # Such a loss looks up class weights, or the nodes of a graph.
    if own.order_reader and len(part.lengths) > 1:
        whole = _trace_longest_arrays(part, times)
        if not isinstance(whole, LossTrace):
            return _make_plan(part, Split(microbatches))
        if microbatches > 1:
            raise refusals.make_lengths_error(part)
        traces = _describe_own_batches(part, split, whole, times)
        own = _outline(part, split, traces)
    # Such a loss takes its single example with `x[0]`.
    if own.order_reader and microbatches == 1 and part.lengths == {1}:
        return _make_plan(part, Split(1))

    doubt = own.order_reader or next(iter(own.solved), None)
    if doubt is None:
        return _plan_true_totals(part, split, traces, own) or _finish(part, split, traces, own)
    if not own.order_reader and part.spec.algorithm.active is None:
        planned = _plan_true_totals(part, split, traces, own)
        if planned is not None:
            return planned

    refusals.reject_own_batches(part, split, doubt)
    if microbatches > 1:
        return _make_plan(part, Split(microbatches))
    own = _outline(part, split, traces, Keep.ALL)
    return _plan_true_totals(part, split, traces, own) or _finish(part, split, traces, own)


def _describe_own_batches(part: Part, split: Split, whole: LossTrace, times: int) -> Traces:
    is_whole_worker = split.microbatches == 1
    traces = part.describe(whole, times, has_own_keys=is_whole_worker)
    state = [i for i, x in enumerate(part.results) if is_whole_worker and x.role is Role.STATE]
    skipped = [*traces.skipped, *state]
    return traces._replace(is_larger=not is_whole_worker, skipped=skipped, has_order=False)


def _plan_true_totals(part: Part, split: Split, own_traces: Traces, own: Outline) -> Planned | None:
    """With `workers=N`, the plan for a loss that does not grow with its batch; None for any other.

    The mean of the workers' counts would spoil `maximum(count, 1)` or `count - 1`. What is a mean over the
    workers in the outline of a worker's `own` batch stays one.
    """
    roles = {own.results[i].role for i in own.from_totals}
    has_totals = own.from_totals or sum(own.feedback) & ~own.events.keys
    if not has_totals or roles & {Role.STATE, Role.CARRIED}:
        return None
    split = split._replace(is_global=True, averages_sums=True)
    whole = own_traces.whole if split.microbatches == 1 else part.trace_larger(split.parts)
    if isinstance(whole, Exception):
        return None

    changed = {*own.from_totals, *own.with_feedback}
    declared = Role.WEIGHTED, Role.SUMMED, Role.DECLARED
    skipped = [i for i, x in enumerate(own.results) if i not in changed and x.role not in declared]
    traces = own_traces._replace(whole=whole, parts=split.parts, is_larger=True, skipped=skipped)
    outline = _outline(part, split, traces._replace(has_order=True), own.choices.keep)
    loss = outline.from_totals.get(LOSS)
    sums = [bit for bit, x in outline.feedback.items() if not (x.is_key or x.source.is_gathered)]
    if (loss is not None and loss.degree > 0) or sum(sums) & outline.of_others:
        return None
    return _finish(part, split, traces, outline)


def outline_two_parts(part: Part) -> Outline | None:
    """The outline of a batch of two such parts; None if the loss takes no such batch."""
    double = part.trace_larger(2)
    if isinstance(double, Exception):
        return None
    keep = Keep.SUMS_IN_MODEL if refusals.MIXING in part.spec.execution.allow else Keep.NOTHING
    return outline_loss(part.describe(double, 2), Choices(keep))
