"""Rejects a loss whose batch cannot be split among workers or microbatches, and says what a split costs."""

from collections.abc import Iterator

import jax

from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.detectors.swapped_parts import find_false_claims
from jaxdist.execution.loss.batch_axes import select_examples
from jaxdist.execution.whole_batch.events import Total
from jaxdist.execution.whole_batch.outline import Outline, Role
from jaxdist.execution.whole_batch.plan import Plan, Split
from jaxdist.execution.whole_batch.planning import (
    REFUSAL,
    describe_split,
    outline_two_parts,
    plan_loss,
    suggest_whole_batch,
)
from jaxdist.execution.whole_batch.values import Kind
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.utils.result_warnings import ignore_warnings

STATISTICS = "the batch statistics are computed for each microbatch"


def find_split_effects(step: TracedStep) -> Iterator[Finding]:
    """Finds the results of a loss that change because its batch is split."""
    if step.spec.loss.is_private:  # It gets one example at a time.
        return
    if step.is_compared:
        yield from _find_microbatch_effects(step)
    if step.spec.workers == step.spec.execution.accumulate == 1:
        return

    with step.enter_mesh():
        _, outline, plan = plan_loss(step.spec, step.split, *step.arguments)
    if plan is not None:
        yield from _find_passes_for_metrics(step, plan)
    if outline is not None and outline.claims:
        yield from _check_claims(step, outline)


def _find_microbatch_effects(step: TracedStep) -> Iterator[Finding]:
    if draws_numbers(step.trace.program):
        yield Finding(microbatch_effect="the loss draws other random numbers in each microbatch")
    if jax.tree.leaves(step.inputs.mutable):
        yield Finding(microbatch_effect=STATISTICS)

    with step.enter_mesh():
        found = outline_two_parts(step.spec, Split(2), *step.arguments)
    if found is None or REFUSAL in step.spec.execution.allow:
        yield Finding(microbatch_effect="each microbatch has a loss of its own")
    elif found[1].events.statistics:
        yield Finding(microbatch_effect=STATISTICS)


def _find_passes_for_metrics(step: TracedStep, plan: Plan) -> Iterator[Finding]:
    outline = plan.outline
    totals = [bit for each in plan.passes if each.runs_model for bit in each.totals]
    if totals and not outline.events.select(Total, outline.of_loss & sum(totals)):
        yield Finding(
            f"{step.trace.name} has a metric that needs a mean of the model's outputs first, such as their "
            f"standard deviation, and {describe_split(step.spec, plan.split)}, so each step runs the model "
            "once more; return jd.metrics.Mean(value) for the mean of the parts' values, which costs nothing",
        )


def _check_claims(step: TracedStep, outline: Outline) -> Iterator[Finding]:
    split = step.split
    failed = [i for i, doubts in outline.doubts.items() if any(x.is_certain for x in doubts)]
    if step.is_first_step and not failed:
        failed = _measure(step, split, outline)
    if failed is None:
        # Hardly any loss has a number for each pair of examples without combining them.
        failed = [i for i, doubts in outline.doubts.items() if any(x.has_pairs for x in doubts)]
    if split.microbatches == 1:  # Each worker may keep such state for itself.
        failed = [i for i in failed if outline.results[i].role is not Role.STATE]
    if not failed:
        return

    name = step.trace.name
    role, path = outline.results[min(failed)]
    parts = describe_split(step.spec, split)
    whole_batch = suggest_whole_batch(step.spec, split)
    if role is Role.LOSS:
        message = (
            f"{name} combines different examples, as a contrastive loss does, but {parts}, which would "
            f"change the loss and its gradient; write {whole_batch}. If the first axis of the batch is "
            "time, write batch_axes=1, and if it holds no examples, batch_axes=None"
        )
    elif role is Role.STATE:
        message = (
            f"{name} updates the model's state with something other than sums or extremes over the examples, "
            f"but {parts}; to apply the updates in turn, write accumulate=1 with smaller batches and "
            "optax.MultiSteps"
        )
    else:
        message = (
            f"{name} returns aux{jax.tree_util.keystr(path)}, which is no function of sums or extremes over "
            f"the examples, but {parts}; return jd.metrics.Rows(values) and compute it after the step, or "
            "jd.metrics.Mean(value) for the mean of the parts' values"
        )
    yield Finding(message, refusal=REFUSAL)


def _measure(step: TracedStep, split: Split, outline: Outline) -> list[int] | None:
    """The results whose claims are false; None if they cannot be measured."""
    with step.enter_mesh():
        found = outline_two_parts(step.spec, split, *step.arguments)
    if found is None or step.probe is None:
        return None

    # Padding may give two parts the shapes of one, which hides sums that the whole batch has shown.
    trace, of_two = found
    unknown = {x.result for x in outline.claims if x.value.kind is Kind.EXAMPLES}
    claims = [x for x in of_two.claims if x.value.kind is not Kind.EXAMPLES or x.result in unknown]
    _, rows = select_examples(step.spec.execution.batch_axes, step.rows)
    with ignore_warnings():
        claims = find_false_claims(
            step.probe,
            step.enter_mesh,
            trace,
            of_two._replace(claims=claims),
            may_take_first=rows == split.parts == 1,
        )
    return None if claims is None else [claim.result for claim in claims]
