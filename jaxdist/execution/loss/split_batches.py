"""Warns of the results of a loss that change because its batch is split among workers or microbatches."""

from collections.abc import Callable, Sequence

from jaxdist.algorithms.base import Algorithm, MeanUpdate
from jaxdist.execution.loss.compared_examples import compares_examples
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Weights
from jaxdist.execution.loss.summed_examples import classify_results
from jaxdist.execution.step_spec import StepSpec
from jaxdist.utils.result_warnings import warn

MOST_NAMED = 5


def warn_of_split_batch(
    spec: StepSpec,
    trace: LossTrace,
    weights: Weights,
    holds_examples: Sequence[bool],
    *,
    takes_global_batch: Callable[[], bool],
) -> None:
    """Warns of a loss or a metric that is averaged, and is no mean over the examples.

    Args:
      spec: the step.
      trace: that of the loss for one microbatch.
      weights: the shapes of the parameters.
      holds_examples: for each leaf of the batch, whether its first axis counts examples.
      takes_global_batch: whether the loss could get the examples of all workers at once. If not, a worker's
        batch is no slice of a larger one.
    """
    microbatches = spec.execution.accumulate
    if spec.workers == microbatches == 1:
        return
    results = classify_results(trace, weights, holds_examples)
    is_contrastive = compares_examples(trace, weights, holds_examples)
    if not any(results) and not is_contrastive:
        return

    workers = spec.workers if microbatches > 1 or takes_global_batch() else 1
    loss_workers = workers if _averages_gradients(spec.algorithm, spec.workers) else 1

    split = _describe_split(loss_workers, microbatches)
    whole = _suggest_whole_batch(loss_workers, microbatches)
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
    split = _describe_split(workers if has_means or spec.is_of_run else 1, microbatches)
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
    split = _describe_split(workers if has_means else 1, microbatches)
    if split and results.rows and not spec.is_of_run:
        warn(
            f"{trace.name} returns a row for each example in {', '.join(results.rows[:MOST_NAMED])}, but "
            f"{split}, whose rows are averaged; return jd.metrics.Rows(value) to get all rows"
        )


def _averages_gradients(algorithm: Algorithm, workers: int) -> bool:
    """Whether a step stands for that of one device on the whole batch, and not for local steps."""
    if isinstance(algorithm.update, MeanUpdate):
        return True
    synchronization = algorithm.synchronization
    if synchronization is None or synchronization.period > 1:
        return False
    exchange = synchronization.exchange(0, workers)
    waits_for_all = exchange is not None and exchange.listens is None
    return waits_for_all and algorithm.outer_step is None and algorithm.bank is None


def _describe_split(workers: int, microbatches: int) -> str:
    """Names the options that split the batch; empty if none does."""
    counts = {"workers": workers, "accumulate": microbatches}
    options = [f"{name}={count}" for name, count in counts.items() if count > 1]
    if not options:
        return ""
    return f"with {' and '.join(options)} the batch has {workers * microbatches} parts"


def _suggest_whole_batch(workers: int, microbatches: int) -> str:
    options = []
    if workers > 1:
        options += ["workers=1", "spread_examples=True"]
    if microbatches > 1:
        options.append("accumulate=1")
    return ", ".join(options)
