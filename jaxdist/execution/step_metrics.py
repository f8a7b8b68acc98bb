"""Combines what the workers report after a step into its metrics."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.communication import reduction
from jaxdist.execution.loss import counters, declared_metrics
from jaxdist.execution.loss.declared_metrics import Declared, FoundRows
from jaxdist.execution.metrics import Rows
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree


class StepOutputs(NamedTuple):
    """What one worker reports after a step.

    Attributes:
      values: loss and aux; empty if their means are part of the report.
      active: whether the worker took part in the step; (): all workers always do.
      finite: whether the loss and each leaf of the gradient are finite; (): not requested.
      declared: the metrics of `jd.metrics`, for which `values` or the report has placeholders.
      schedule_counts: in a run, the result of `gradient_report.schedule_counts`; otherwise empty.
    """

    values: dict[str, Any]
    active: Any
    finite: Any
    declared: list[Declared]
    schedule_counts: dict[str, jax.Array]


def step_metrics(
    spec: StepSpec,
    outputs: StepOutputs,
    report: dict[str, Any],
    batch: PyTree,
    *,
    over_workers: Callable[..., Any],
    leading: int = 0,
) -> dict[str, Any]:
    """The metrics of one step, or of all steps of a scan.

    Args:
      spec: the step that was run.
      outputs: leaves `[workers, ...]`, after a scan `[steps, workers, ...]`.
      report: the algorithm's report.
      batch: the batch of one step, or the stacked batches of several.
      over_workers: maps a function of one worker over all workers.
      leading: number of axes before the worker axis: 1 after a scan.
    """
    flags = {"finite": outputs.finite} if spec.execution.finite else {}
    if spec.execution.metrics == "workers":
        active = {} if spec.algorithm.active is None else {"active": outputs.active}
        declared = [x.value if isinstance(x, FoundRows) else x for x in outputs.declared]
        values = declared_metrics.fill(outputs.values, declared)
        counts = {"schedule_counts": outputs.schedule_counts} if outputs.schedule_counts else {}
        return {"workers": values, **report, **active, **flags, **counts}

    merged = [
        _merge_workers(spec, x, outputs.active, over_workers, leading) for x in outputs.declared
    ]
    if not outputs.values:
        return declared_metrics.fill({**report, **flags}, merged)

    # Averaging after the scan sends one message for all steps instead of one per step.
    per_worker = (outputs.values, outputs.active)
    per_worker = jax.tree.map(lambda x: jnp.moveaxis(x, leading, 0), per_worker)
    average = partial(_average_over_active, counters.names(batch, outputs.values))
    means = over_workers(average, (0, 0), None)(*per_worker)
    return declared_metrics.fill({**means, **report, **flags}, merged)


def _merge_workers(
    spec: StepSpec, metric: Declared, active: Any, over_workers: Callable[..., Any], axis: int
) -> jax.Array:
    """The value of a declared metric for the whole batch, from those of the workers along an axis."""
    # The order of a sum over devices would depend on their number. Rows are only joined.
    if spec.execution.reproducible and not isinstance(metric, Rows | FoundRows):
        gather = over_workers(worker.all_gather, (0,), None)
        metric, active = jax.tree.map(
            lambda x: jnp.moveaxis(gather(jnp.moveaxis(x, axis, 0)), 0, axis), (metric, active)
        )
    where = True if isinstance(active, tuple) else active
    return declared_metrics.merge(metric, axis, where=where).value


def _average_over_active(
    counter_names: Collection[str], values: dict[str, Any], active: Any
) -> dict[str, Any]:
    """The means over the active workers; `active` is () if all of them are."""
    means = reduction.mean(values)
    if isinstance(active, tuple):
        return counters.with_integer_means(counter_names, values, means)

    # Idle workers report zeros, so the mean over all workers divided by the active share is the mean wanted.
    share = worker.mean(active.astype(means["loss"].dtype))

    def rescale(mean: jax.Array) -> jax.Array:
        return mean / jnp.expand_dims(share, range(share.ndim, mean.ndim)).astype(mean.dtype)

    means = jax.tree.map(rescale, means)
    return counters.with_integer_means(counter_names, values, means, active=active)
