"""Warns of the results of a loss that change because its batch is split among workers or microbatches."""

from collections.abc import Callable

import jax

from jaxdist.data.example_axes import LeafAxes
from jaxdist.execution.loss import batch_axes
from jaxdist.execution.loss.compared_examples import compares_examples
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Weights
from jaxdist.execution.loss.summed_examples import classify_results, follow_results
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree
from jaxdist.utils.result_warnings import warn

MOST_NAMED = 5


def warn_of_split_batch(
    spec: StepSpec,
    trace: LossTrace,
    weights: Weights,
    rows: PyTree,
    *,
    try_trace: Callable[[PyTree], LossTrace | None],
    shares_model: Callable[[], bool],
) -> None:
    """Warns of a loss or a metric that is averaged, and is no mean over the examples.

    Args:
      spec: the step.
      trace: that of the loss for one microbatch.
      weights: the shapes of the parameters.
      rows: the shapes of one worker's batch.
      try_trace: traces the loss for a batch of other shapes, if it can take them.
      shares_model: whether a step stands for that of one device on the whole batch, and not for local steps.
    """
    microbatches = spec.execution.accumulate
    if spec.workers == microbatches == 1:
        return
    axes = _select_examples(rows, batch_axes.find_axes(spec.execution.batch_axes, rows))
    values = follow_results(trace, weights, axes)
    results = classify_results(values, {})
    is_contrastive = compares_examples(trace, weights, axes)
    if not any(results) and not is_contrastive:
        return

    whole_trace = try_trace(batch_axes.resize_shapes(rows, axes, times=spec.workers))
    if whole_trace is not None:
        results = classify_results(values, follow_results(whole_trace, weights, axes))
    elif microbatches == 1:  # A worker's batch is no slice of a larger one.
        return
    workers = spec.workers
    loss_workers = workers if shares_model() else 1

    split = _describe_split(spec, loss_workers)
    whole = _suggest_whole_batch(spec, loss_workers)
    if split and is_contrastive:
        warn(
            f"{trace.name} compares the examples of its batch with each other, as a contrastive loss does, "
            f"but {split}, and it sees one at a time; write {whole}, and save memory with jax.checkpoint or "
            "an fsdp axis"
        )
    if split and results.is_loss_summed:
        warn(
            f"{trace.name} returns a sum over its examples as the loss, but {split}, whose mean is "
            f"{loss_workers * microbatches} times smaller than their sum; return a mean, or write {whole}"
        )
    if split and results.nonlinearity:
        warn(
            f"{trace.name} {results.nonlinearity}, but {split}, which changes the loss and its gradient; "
            f"write {whole}, or return a plain mean, with weights from jd.data.mask_weights in place of a "
            "mask or of class weights"
        )

    # A run averages the numbers of the workers on the host, and records no rows.
    has_means = spec.execution.metrics == "mean"
    split = _describe_split(spec, workers if has_means or spec.is_of_run else 1)
    if split and results.sums:
        warn(
            f"{trace.name} returns a sum over its examples in {', '.join(results.sums[:MOST_NAMED])}, but "
            f"{split}, whose results are averaged; return jd.metrics.Sum(value) for the total"
        )
    if split and results.ratios:
        warn(
            f"{trace.name} returns a masked or weighted mean in {', '.join(results.ratios[:MOST_NAMED])}, "
            f"but {split}, which count equally; return jd.metrics.Mean(value, weight=mask.sum())"
        )
    split = _describe_split(spec, workers if has_means else 1)
    if split and results.rows and not spec.is_of_run:
        warn(
            f"{trace.name} returns a row for each example in {', '.join(results.rows[:MOST_NAMED])}, but "
            f"{split}, whose rows are averaged; return jd.metrics.Rows(value) to get all rows"
        )


def _select_examples(rows: PyTree, axes: LeafAxes) -> LeafAxes:
    """Leaves out the arrays that have another length than the largest one, such as class weights."""
    pairs = [*zip(jax.tree.leaves(rows), axes, strict=True)]
    _, length = max(
        ((x.size, x.shape[axis]) for x, axis in pairs if axis is not None), default=(0, 0)
    )
    return [axis if axis is not None and x.shape[axis] == length else None for x, axis in pairs]


def _describe_split(spec: StepSpec, workers: int) -> str:
    """Names the options that split the batch; empty if none does."""
    microbatches = spec.execution.accumulate
    options = []
    if workers > 1:
        options.append(_name_workers(spec))
    if microbatches > 1:
        options.append(f"accumulate={microbatches}")
    if not options:
        return ""
    return f"with {' and '.join(options)} the batch has {workers * microbatches} parts"


def _name_workers(spec: StepSpec) -> str:
    user = spec.axes.user
    if user is not None and user.has_global_batches:
        return f"worker_axis={user.worker_axis!r}"
    return f"workers={spec.workers}"


def _suggest_whole_batch(spec: StepSpec, workers: int) -> str:
    options = []
    if workers > 1 and spec.is_of_run:
        options.append("workers=1, spread_examples=True")
    elif workers > 1:
        options.append(f"jd.execute without {_name_workers(spec)}, on global batches")
    if spec.execution.accumulate > 1:
        options.append("accumulate=1")
    return ", and ".join(options)
