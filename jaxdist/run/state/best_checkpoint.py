"""Finds the checkpoint of a run that has the best evaluation."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle.stored_run import StoredRun
from jaxdist.run.state.saved_state import BEST, BEST_STEP, CHECKPOINTS, EVALUATION
from jaxdist.storage import manifest

# The field of a record with the evaluations that were made of the best step when the run had ended.
LATE_EVALUATION = "late_evaluation"


class Best(NamedTuple):
    """The best checkpoint of a run: its step, the metric that has chosen it, and all its evaluations."""

    step: int
    metric: str
    metrics: dict[str, float]


def read_best(stored: StoredRun) -> Best | None:
    """The checkpoint that `step="best"` loads; None if the run does not choose one."""
    ranking = stored.saved_step and stored.read_extra(stored.saved_step).get(BEST)
    if not ranking:
        return None
    try:
        step = best_step(stored.folder)
    except Refused:
        return None
    late_metrics = stored.record.get(LATE_EVALUATION, {}).get(str(step), {})
    return Best(step, ranking[0], stored.read_extra(step).get(EVALUATION, {}) | late_metrics)


def resolve_step(folder: Path, step: int | Literal["best"] | None) -> int | None:
    """The number of the checkpoint that a user has asked for; None means the newest."""
    if not isinstance(step, str):
        return step
    if step != "best":
        raise Refused(
            f"step={step!r}: expected a number, 'best', or None for the newest checkpoint"
        )
    return best_step(folder)


def best_step(folder: Path, ranking: Sequence[str] = ("", "")) -> int:
    """The checkpoint that `Keep(best=...)` has kept; of equal ones the newest.

    Args:
      ranking: the metric and its direction, for checkpoints that do not name them.

    Raises:
      Refused: the run does not rank its checkpoints, or none of them has that metric.
    """
    saves = folder / CHECKPOINTS
    extras = {step: manifest.read_extra(saves / str(step)) for step in step_folders.steps(saves)}
    if chosen := extras and extras[max(extras)].get(BEST_STEP):
        if chosen not in extras or extras[chosen].get(BEST_STEP, chosen) != chosen:
            raise Refused(
                f"the sites have chosen step {chosen} as the best, which {folder} has missed or not kept: "
                "load it from the run of another site"
            )
        return chosen
    metric, better = next((x[BEST] for x in reversed(extras.values()) if BEST in x), ranking)
    scores = comparable_scores(folder, extras, metric)
    if not scores:
        raise Refused(
            f"step='best', but no checkpoint in {folder} is ranked by a metric: write one of the steps "
            f"{[*extras]}, or train with keep=jd.checkpoint.Keep(best='valid/loss') or --best valid/loss"
        )
    return max(scores, key=lambda step: (scores[step] * (1 if better == "higher" else -1), step))


def evaluations_changed_at(folder: Path) -> int:
    """The step after which a run last resumed with other evaluations or data for them; 0 if it never has."""
    changes = StoredRun.read(folder).changes
    return max((x["step"] for x in changes if x["of_evaluations"]), default=0)


def comparable_scores(folder: Path, extras: Mapping[int, Any], metric: str) -> dict[int, float]:
    """The metric of each checkpoint since the evaluations were last changed, or of all if none has it yet."""
    scores = {
        step: x[EVALUATION][metric] for step, x in extras.items() if metric in x.get(EVALUATION, {})
    }
    since = evaluations_changed_at(folder) if scores else 0
    return {step: x for step, x in scores.items() if step > since} or scores
