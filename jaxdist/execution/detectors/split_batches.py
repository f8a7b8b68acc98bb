"""Finds the results of a loss that change because its batch is split among workers or microbatches."""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.data.example_axes import LeafAxes
from jaxdist.execution.detectors.findings import Finding, Probe, TracedStep
from jaxdist.execution.detectors.summed_examples import Value, follow_sums
from jaxdist.execution.detectors.swapped_halves import measure_interactions
from jaxdist.execution.loss.batch_axes import resize_shapes, select_examples
from jaxdist.execution.loss.declared_metrics import is_declared
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED
from jaxdist.execution.step_spec import StepSpec, name_workers
from jaxdist.jaxprs.questions import Answer, calls_host, draws_numbers
from jaxdist.jaxprs.table import CONTROL_FLOW, get_primitive_name
from jaxdist.jaxprs.traversal import list_nested_jaxprs, propagate, walk_equations
from jaxdist.utils.result_warnings import ignore_warnings

LOSS = "the loss"
MOST_NAMED = 5
LARGEST_METRIC = 1024  # Larger arrays, such as images, are not measured.
STATISTICS = "the batch statistics are computed for each microbatch"
UNKNOWN = Finding(microbatch_effect="its effect on this loss cannot be measured", is_certain=False)


def find_split_effects(step: TracedStep) -> Iterator[Finding]:
    """Finds a loss or a metric that is averaged, and is no mean over separate examples."""
    spec = step.spec
    is_split = spec.workers > 1 or spec.execution.accumulate > 1
    # A private loss gets one example at a time.
    if spec.loss.is_private or not (is_split or step.is_compared):
        return
    if draws_numbers(step.trace.program):
        yield Finding(microbatch_effect="the loss draws other random numbers in each microbatch")
    if jax.tree.leaves(step.inputs.mutable):
        yield Finding(microbatch_effect=STATISTICS)

    axes, rows = select_examples(spec.execution.batch_axes, step.inputs.batch)
    if not rows:
        yield UNKNOWN
        return
    if step.is_compared or not step.probe:  # The checks of the trace come before a measurement.
        yield from _find_sums(step, axes, rows)
    if step.probe and (step.is_compared or _describe_split(spec, step.shares_model())):
        yield from _find_interactions(step, step.probe, axes, rows)


def _find_places(step: TracedStep, axes: LeafAxes) -> dict[int, int]:
    """The axis of the examples for each argument of the traced loss that has some."""
    places = enumerate(axes, start=len(jax.tree.leaves(step.weights)))
    return {place: axis for place, axis in places if axis is not None}


def _name_results(step: TracedStep, results: Any) -> dict[str, Any]:
    """The loss and the undeclared metrics, without the model's state, which a batch may carry too."""
    loss, aux = results
    state_names = {UPDATED, *(step.rows if isinstance(step.rows, Mapping) else ())}
    metrics = {name: x for name, x in aux.items() if name not in state_names}
    leaves = jax.tree.leaves_with_path(metrics, lambda x: isinstance(x, Value) or is_declared(x))
    named = {f"aux{jax.tree_util.keystr(path)}": x for path, x in leaves if not is_declared(x)}
    return {LOSS: loss, **named}


def _find_sums(step: TracedStep, axes: LeafAxes, rows: int) -> Iterator[Finding]:
    spec = step.spec
    name = step.trace.name
    places = list(_find_places(step, axes))
    # In the trace for a single example, a sum over the examples looks like any other scalar.
    times = 2 if rows == 1 else 1
    rows *= times
    batch = resize_shapes(step.inputs.batch, axes, times=times)
    trace = step.trace if times == 1 else step.try_trace(spec, batch)
    if trace is None:
        return
    values = _name_results(step, follow_sums(trace, places, rows))
    shapes = _name_results(step, trace.result)
    is_suspect = any(values[x].is_sum or rows in jnp.shape(shapes[x]) for x in values)
    if not (is_suspect or values[LOSS].penalty > 0 or step.is_compared):
        return
    larger = step.try_trace(spec, resize_shapes(batch, axes, times=2))
    if larger is None or jax.tree.structure(larger.result) != jax.tree.structure(trace.result):
        return  # A worker's batch is no slice of a larger one.

    doubled = _name_results(step, follow_sums(larger, places, 2 * rows))
    larger_shapes = _name_results(step, larger.result)
    factors = {x: value.factor for x, value in values.items() if 0 < value.factor < math.inf}
    growing = [x for x in factors if math.isclose(doubled[x].factor, 2 * factors[x], rel_tol=0.05)]
    sums = [x for x in growing if values[x].is_sum]
    with_rows = [x for x in shapes if jnp.shape(shapes[x]) != jnp.shape(larger_shapes[x])]

    if LOSS in growing:
        yield Finding(microbatch_effect="the loss is a sum over the examples of each microbatch")
    penalty = values[LOSS].penalty
    is_divided = 0 < penalty < math.inf and math.isclose(penalty, 2 * doubled[LOSS].penalty)
    if is_divided:
        yield Finding(microbatch_effect="a penalty is divided by the size of a microbatch")
    split = (LOSS in sums or is_divided) and _describe_split(spec, step.shares_model())
    if split:
        parts = spec.execution.accumulate * (spec.workers if step.shares_model() else 1)
        problem = (
            f"returns a sum over its examples as the loss, but {split}, whose mean is {parts} times smaller "
            "than their sum; return a mean"
            if LOSS in sums
            else f"divides a penalty by the number of its examples, but {split}, which makes the penalty "
            f"{parts} times stronger; divide by a constant"
        )
        yield Finding(f"{name} {problem}, or write {_suggest_whole_batch(step)}")
    split = _describe_split(spec, _averages_metrics(spec))
    metrics = [x for x in sums if x != LOSS]
    if split and metrics:
        yield Finding(
            f"{name} returns a sum over its examples in {', '.join(metrics[:MOST_NAMED])}, but {split}, "
            "whose results are averaged; return jd.metrics.Sum(value) for the total"
        )
    if split and with_rows and not spec.is_of_run:  # A run records no rows.
        yield Finding(
            f"{name} returns a row for each example in {', '.join(with_rows[:MOST_NAMED])}, but {split}, "
            "whose rows are averaged; return jd.metrics.Rows(value) to get all rows"
        )


def _find_interactions(
    step: TracedStep, probe: Probe, axes: LeafAxes, rows: int
) -> Iterator[Finding]:
    spec = step.spec
    trace: LossTrace | None = step.trace
    doubled = resize_shapes(step.inputs.batch, axes, times=2)
    if rows == 1:  # Two examples need less memory in a forward pass than one does in a step.
        trace = step.try_trace(spec, doubled) if spec.execution.accumulate > 1 else None
    if trace is None or calls_host(trace.program) is not Answer.NO:
        yield UNKNOWN
        return

    avals = trace.program.out_avals
    places = _name_results(step, jax.tree.structure(trace.result).unflatten(range(len(avals))))
    places = {name: i for name, i in places.items() if 0 < avals[i].size <= LARGEST_METRIC}
    try:
        with ignore_warnings():
            failed = measure_interactions(
                probe, trace, _find_places(step, axes), [*places.values()]
            )
    except Exception:  # The step reports what is wrong with the loss itself.
        yield UNKNOWN
        return

    changed = [name for name, has_failed in zip(places, failed[1], strict=True) if has_failed]
    if failed[0, 0] and LOSS not in changed:
        yield Finding(microbatch_effect=STATISTICS)
    if not changed or _may_hide_statistics(trace) or step.try_trace(spec, doubled) is None:
        return
    if LOSS in changed:
        yield Finding(microbatch_effect="the loss is no mean over separate examples")

    split = _describe_split(spec, step.shares_model())
    if split and LOSS in changed:
        yield Finding(
            f"{trace.name} is no mean over separate examples, as with a mask, a contrastive loss or a "
            f"balance of experts, but {split}, which changes the loss and its gradient; write "
            f"{_suggest_whole_batch(step)}. For a masked mean you may instead take weights from "
            "jd.data.mask_weights, and if the first axis of the batch is time, write batch_axes=1"
        )
    elif _describe_split(spec, step.shares_model() and _averages_metrics(spec)):
        yield Finding(
            f"{trace.name} returns no mean over separate examples in {', '.join(changed[:MOST_NAMED])}, but "
            f"{split}, whose results are averaged; return jd.metrics.Mean(value, weight=mask.sum()) or "
            "jd.metrics.Max(value), and compute a function of means, such as a perplexity, after the step"
        )


def _may_hide_statistics(trace: LossTrace) -> bool:
    """Whether model state comes from a sum along the first axis in a loop, where nothing is held fixed."""

    def transfer(equation: Any, operands: list[bool]) -> bool:
        inside = [
            equation,
            *(x for body in list_nested_jaxprs(equation) for x in walk_equations(body)),
        ]
        has_loop = any(get_primitive_name(x) in (*CONTROL_FLOW, "shard_map") for x in inside)
        has_sum = any(
            get_primitive_name(x) == "reduce_sum" and 0 in x.params["axes"] for x in inside
        )
        return any(operands) or (has_loop and has_sum)

    marks = propagate(trace.program, [False] * len(trace.program.in_avals), transfer, empty=False)
    _, aux = jax.tree.structure(trace.result).unflatten(marks)
    return any(jax.tree.leaves(aux.get(UPDATED)))


def _averages_metrics(spec: StepSpec) -> bool:
    return spec.execution.metrics == "mean" or spec.is_of_run  # A run does so on the host.


def _describe_split(spec: StepSpec, counts_workers: bool) -> str:
    """Names the options that split the batch; empty if none does."""
    workers = spec.workers if counts_workers else 1
    microbatches = spec.execution.accumulate
    options = [name_workers(spec)] if workers > 1 else []
    if microbatches > 1:
        options.append(f"accumulate={microbatches}")
    if not options:
        return ""
    return f"with {' and '.join(options)} the batch has {workers * microbatches} parts"


def _suggest_whole_batch(step: TracedStep) -> str:
    spec = step.spec
    options = []
    if spec.workers > 1 and step.shares_model():
        call = f"jd.execute without {name_workers(spec)}, on global batches"
        of_run = f"workers=1, spread_examples=True and a batch {spec.workers} times as large"
        options.append(of_run if spec.is_of_run else call)
    if spec.execution.accumulate > 1:
        options.append("accumulate=1")
    return ", and ".join(options)
