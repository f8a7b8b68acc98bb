"""The evaluations and checkpoints of a run: when it ends, and which checkpoints are saved and kept."""

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from jaxdist.checkpoint import step_folders
from jaxdist.checkpoint.retention import select_steps
from jaxdist.processes import coordinator
from jaxdist.run.early_stopping import get_settings
from jaxdist.run.experiment import Experiment, better_of, get_best_metric
from jaxdist.run.loop.counted_evaluations import EvaluationCounter
from jaxdist.run.state.best_checkpoint import (
    LATE_EVALUATION,
    find_comparable_scores,
    find_last_evaluation_change,
    list_earlier_winners,
    read_extras,
)
from jaxdist.run.state.saved_state import BEST, BEST_STEP, CHECKPOINTS, STOPPED_EARLY
from jaxdist.storage import manifest
from jaxdist.storage.metric_records import is_evaluated, may_be_evaluated, stream_metrics
from jaxdist.storage.run_files import END, INTERRUPTED_EVALUATION, INTERRUPTED_HOOK, IS_LAST
from jaxdist.storage.stored_run import StoredRun

# Keys in the `extra` of a checkpoint: `Keep.every`, and the other steps that are kept for good.
KEEP_EVERY = "keep_every"
KEPT_STEPS = "kept_steps"

History = list[dict[str, float]]
SelectCheckpoints = Callable[[list[int]], Collection[int]]


def read_evaluations(experiment: Experiment, folder: Path, step: int) -> History:
    """The evaluations that have counted up to a checkpoint; empty if nothing is decided from them.

    Empty in all processes but the first, which decides for all.
    """
    votes_on_best = experiment.joint is not None and experiment.keep.best is not None
    if (experiment.stop is None and not votes_on_best) or not coordinator.is_first():
        return []

    history = read_counted_evaluations(experiment, folder, step)
    settings = get_settings(experiment.stop)
    if settings is None or experiment.joint is not None:
        return history
    return _drop_outdated_scores(history, folder, settings.metric or "")


def read_counted_evaluations(experiment: Experiment, folder: Path, step: int) -> History:
    """The evaluation records up to a checkpoint, which knows those that have not counted."""
    counter = EvaluationCounter(experiment, manifest.read_extra(folder / CHECKPOINTS / str(step)))
    evaluations = experiment.task.evaluations
    history = []
    for record in stream_metrics(folder, wanted=may_be_evaluated):
        if record["step"] <= step and is_evaluated(record):
            # The loss may return metrics whose names have a slash, too.
            metrics = {name: x for name, x in record.items() if name.split("/")[0] in evaluations}
            history.append(counter.select(evaluation_record(record["step"], metrics)))
    return list(filter(None, history))


def _drop_outdated_scores(history: History, folder: Path, metric: str) -> History:
    """If other evaluations give the earlier best model another score, early stopping begins from that."""
    stored = StoredRun.read(folder)
    changed_at = find_last_evaluation_change(stored)
    late_evaluations = stored.record.get(LATE_EVALUATION, {})
    renewed = []
    is_outdated = False
    for record in history:
        score = late_evaluations.get(str(record["step"]), {}).get(metric)
        if score is not None and record["step"] <= changed_at:
            renewed.append({"step": record["step"], metric: score})
            is_outdated |= not math.isclose(score, record.get(metric, math.nan), rel_tol=1e-4)
    if not is_outdated:
        return history
    return renewed + [record for record in history if record["step"] > changed_at]


def evaluation_record(step: int, record: Mapping[str, Any]) -> dict[str, float]:
    """The step and the evaluation metrics of a record.

    >>> evaluation_record(2, {"loss": 1.0, "test/auc": 0.5})
    {'step': 2, 'test/auc': 0.5}
    """
    return {"step": step, **{name: value for name, value in record.items() if "/" in name}}


def stops_early(experiment: Experiment, history: History) -> bool:
    """Whether `Experiment.stop` ends the run. Process 0 decides, because only it has all records."""
    if experiment.stop is None:
        return False

    return coordinator.broadcast_json("stop", has_stopped_early(experiment, {}, history))


def has_stopped_early(experiment: Experiment, extra: Mapping[str, Any], history: History) -> bool:
    """Whether an experiment ends at a checkpoint before its last step. Only the first process can tell."""
    length = extra.get(STOPPED_EARLY)
    if length is not None:  # The sites have decided that together.
        return length >= experiment.steps
    if experiment.stop is None or not coordinator.is_first():
        return False
    return bool(experiment.stop(history, partial(better_of, experiment)))


def is_run_finished(experiment: Experiment, folder: Path) -> bool:
    """Whether an experiment, which may have changed, would add no step to the run in a folder."""
    stored = StoredRun.observe(folder)
    step = stored.saved_step or 0
    if step >= experiment.steps:  # Only now is it worth reading all files to find a damaged one.
        step = step_folders.latest(folder / CHECKPOINTS) or 0
    if step == 0 or stored.read_extra(step).get(INTERRUPTED_HOOK):
        return False
    if step >= experiment.steps:
        return True
    history = read_evaluations(experiment, folder, step)
    return has_stopped_early(experiment, stored.read_extra(step), history)


def make_ranking_extra(experiment: Experiment, kept_steps: Collection[int] = ()) -> dict[str, Any]:
    """What a checkpoint stores of `Experiment.keep` and `find_kept_steps`, for readers and later starts."""
    extra: dict[str, Any] = {}
    best = get_best_metric(experiment)
    if best is not None:
        extra[BEST] = [best, better_of(experiment, best)]
    every = experiment.keep.every
    if every is not None:
        extra[KEEP_EVERY] = every
    other_steps = sorted(step for step in kept_steps if every is None or step % every)
    if other_steps:
        extra[KEPT_STEPS] = other_steps
    return extra


def find_protected_steps(experiment: Experiment, folder: Path) -> set[int]:
    """The checkpoints that were the best by an earlier metric, which this start would remove."""
    if experiment.joint is not None:
        return set()
    stored = StoredRun.read(folder)
    return list_earlier_winners(stored, read_extras(folder), get_best_metric(experiment))


def find_kept_steps(folder: Path) -> set[int]:
    """The checkpoints that stay for good: those of `Keep.every`, and those that had ended the run."""
    extras = read_extras(folder)
    stored = StoredRun.read(folder)
    steps = {
        step
        for step, extra in extras.items()
        if extra.get(IS_LAST) or step in stored.earlier_lengths
    }
    # A checkpoint that was saved before its evaluation does not know that this has stopped the run.
    end_step, _ = stored.record.get(END, (0, False))
    if extras.get(end_step, {}).get(INTERRUPTED_EVALUATION):
        steps.add(end_step)

    # An interval also keeps the multiples that were saved before it was set.
    intervals = set()
    for step in sorted(extras, reverse=True):
        intervals.add(extras[step].get(KEEP_EVERY))
        steps |= {*extras[step].get(KEPT_STEPS, ())} & extras.keys()
        if any(every and step % every == 0 for every in intervals):
            steps.add(step)
    return steps


def make_retention_policy(
    experiment: Experiment, saves: Path, protected: Collection[int] = ()
) -> SelectCheckpoints:
    """Returns a function that selects the checkpoints to keep, according to `Experiment.keep`.

    Each checkpoint stores its evaluation, so the choice of the best does not depend on metrics.jsonl, which
    may lack records.

    Args:
      saves: the folder of the checkpoints.
      protected: steps to keep in any case.
    """
    keep = experiment.keep._replace(best=get_best_metric(experiment))
    better = better_of(experiment, keep.best or "")
    extras: dict[int, dict[str, Any]] = {}

    def select_checkpoints(steps: list[int]) -> Collection[int]:
        if keep.best is None:
            return select_steps(keep, steps, scores={})

        try:
            for step in steps:
                if step not in extras:
                    extras[step] = manifest.read_extra(saves / str(step))
            scores = find_comparable_scores(
                saves.parent, {step: extras[step] for step in steps}, keep.best
            )
        except OSError:
            return steps  # The object store did not answer, so all are kept until the next save.

        best_step = extras[steps[-1]].get(BEST_STEP)
        if best_step:
            return {best_step, *select_steps(keep, steps, scores={})}
        return select_steps(keep, steps, scores=scores, better=better)

    return lambda steps: {*select_checkpoints(steps), *protected}
