"""Completes the metrics of a run's best step, and says how the run has ended."""

import math
from collections.abc import Iterator

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import get_frozen_arrays
from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.lifecycle.stored_run import StoredRun
from jaxdist.run import memory
from jaxdist.run.early_stopping import get_settings
from jaxdist.run.experiment import get_best_metric
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.record import run_folder
from jaxdist.run.state import saved_state
from jaxdist.run.state.best_checkpoint import LATE_EVALUATION, read_best
from jaxdist.storage.metric_records import as_text, metric_names

MOST_METRICS = 6


def evaluate_best_step(run: PreparedRun, context: RunContext, state: State, step: int) -> None:
    """Runs the evaluations that were not due at the best step, such as a test at the end of the run."""
    experiment = run.experiment
    if experiment.joint is not None or get_best_metric(experiment) is None:
        return

    barriers.wait_for_all("evaluate", step, folder=context.folder)
    best = read_best(StoredRun.read(context.folder)) if coordinator.is_first() else None
    missing = []
    if best is not None:
        evaluated = {name.partition("/")[0] for name in best.metrics}
        missing = [name for name in experiment.task.evaluations if name not in evaluated]
    best_step, missing = coordinator.broadcast_json("best step", [best and best.step, missing])
    if not missing:
        return

    def evaluate() -> None:
        restored = saved_state.read(
            context.folder,
            state,
            step=best_step,
            heartbeat=context.heartbeat,
            held=lambda: get_frozen_arrays(state),
        )
        assert restored is not None, "a named step is read or rejected"
        metrics = run.evaluator.measure(restored.state, missing)
        if coordinator.is_first():
            finite = {name: x for name, x in metrics.items() if math.isfinite(x)}
            fields = {LATE_EVALUATION: {str(best_step): finite}}
            run_folder.renew(context.folder, run_folder.read_record(context.folder), fields)

    try:
        problem = memory.shortage(evaluate)
    except Refused as error:  # The run is complete, and stays so.
        problem = f"failed: {error}"
    if problem:
        context.log(f"the evaluation of the best step {best_step} {problem}")


def describe_ending(run: PreparedRun, context: RunContext, step: int) -> Iterator[str]:
    """Says why a complete run has ended, and which of its steps was best."""
    steps = run.experiment.steps
    settings = get_settings(run.experiment.stop)
    if step >= steps:
        yield f"finished: all {steps:,} steps are taken"
    elif settings and run.experiment.stop is run.config.stop:
        evaluations = (
            "1 evaluation" if settings.patience == 1 else f"{settings.patience} evaluations"
        )
        reason = f"{settings.metric} has not improved for {evaluations}"
        yield f"stopped early at step {step:,} of {steps:,}: {reason}"
    else:
        yield f"stopped early at step {step:,} of {steps:,}: the stopping criterion is met"

    best = read_best(StoredRun.observe(context.folder))
    if best is not None:
        names = sorted(metric_names([best.metrics]), key=lambda name: name != best.metric)
        values = ", ".join(f"{name} {as_text(best.metrics[name])}" for name in names[:MOST_METRICS])
        way = "--step best exports it" if run.config.source else "outcome.best has its model"
        yield f"best step {best.step:,} by {best.metric} ({way}): {values}"
