"""Says what it costs to split the batch of a loss among workers or microbatches, and what that changes."""

import math
from collections.abc import Iterator

import jax

from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.whole_batch.events import Doubt, Mixing, Total
from jaxdist.execution.whole_batch.plan import Plan
from jaxdist.execution.whole_batch.planning import outline_two_parts, plan_loss
from jaxdist.execution.whole_batch.refusals import MIXING, SPLIT_BATCH, describe_split
from jaxdist.execution.whole_batch.tracing import Part
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.jaxprs.sources import describe_source

# Each worker may hold this many numbers of the whole batch without a warning.
MANY_GATHERED = 1 << 28


def find_split_costs(step: TracedStep) -> Iterator[Finding]:
    """Plans the split, which rejects a loss that cannot be split, and finds costs that may be unwanted."""
    with step.enter_mesh():
        plan = plan_loss(step.spec, step.split, *step.arguments).plan
    if plan is not None:
        yield from _find_passes_for_metrics(step, plan)
        yield from _find_gathered_activations(step, plan)


def describe_microbatch_effect(step: TracedStep) -> str:
    """Why another `accumulate` would give another model; empty if it would not."""
    if draws_numbers(step.trace.program):
        return "the loss draws other random numbers in each microbatch"
    with step.enter_mesh():
        outline = outline_two_parts(Part(step.spec, *step.arguments))
    if jax.tree.leaves(step.inputs.mutable) or (outline and outline.events.statistics):
        return "the batch statistics are computed for each microbatch"
    if outline is None or SPLIT_BATCH in step.spec.execution.allow:
        return "each microbatch has a loss of its own"
    if outline.events.select(Doubt, outline.of_loss & outline.events.get_doubts(Mixing.CERTAIN)):
        return "the model combines the examples of each microbatch"
    return ""


def _find_passes_for_metrics(step: TracedStep, plan: Plan) -> Iterator[Finding]:
    outline = plan.outline
    totals = [bit for each in plan.passes if each.runs_model for bit in each.totals]
    if totals and not outline.events.select(Total, outline.of_loss & sum(totals)):
        yield Finding(
            f"{step.trace.name} has a metric that needs a mean of the model's outputs first, such as their "
            f"standard deviation, and {describe_split(step.spec, plan.split)}, so each step runs the model "
            "once more; return jd.metrics.Mean(value) for the mean of the parts' values, which costs nothing",
        )


def _find_gathered_activations(step: TracedStep, plan: Plan) -> Iterator[Finding]:
    outline = plan.outline
    solved = [x for x in outline.solved if x.reads_weights]
    in_model = [x for x in solved if not outline.choices.whole[x.whole]]
    shapes = plan.programs.list_gathered_shapes()
    if not in_model and sum(map(math.prod, shapes)) < MANY_GATHERED:
        return
    passes = sum(x.runs_model for x in plan.passes) + plan.adjoint_passes
    advice = f"; to combine only those within each part, write allow={MIXING!r}" if in_model else ""
    source = (
        describe_source([*in_model, *solved, *outline.solved][0].equation) if outline.solved else ""
    )
    yield Finding(
        f"{step.trace.name} combines different examples{source}, and "
        f"{describe_split(step.spec, plan.split)}, so each worker holds arrays of the whole batch, "
        f"{[*map(list, shapes)]}, and needs {passes} more passes{advice}"
    )
