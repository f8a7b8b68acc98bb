"""Finds the checkpoint of a run that has the best evaluation."""

import bisect
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.run.state.saved_state import BEST, BEST_STEP, CHECKPOINTS, EVALUATION
from jaxdist.storage import manifest
from jaxdist.storage.stored_run import StoredRun

# The field of a record with the evaluations that were made of checkpoints afterwards, by their steps. A
# change of the evaluations empties it.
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
        step = find_best_step(stored.folder)
    except Refused:
        return None
    metrics = stored.read_extra(step).get(EVALUATION, {})
    return Best(step, ranking[0], apply_late_evaluation(stored, step, metrics))


def apply_late_evaluation(
    stored: StoredRun, step: int, metrics: Mapping[str, Any]
) -> dict[str, Any]:
    """Adds later evaluations of a checkpoint to its metrics. They replace those of changed evaluations."""
    late_metrics = stored.record.get(LATE_EVALUATION, {}).get(str(step), {})
    if late_metrics and step <= find_last_evaluation_change(stored):
        outdated = stored.read_extra(step).get(EVALUATION, {})
        metrics = {name: x for name, x in metrics.items() if name not in outdated}
    return {**metrics, **late_metrics}


def resolve_step(folder: Path, step: int | Literal["best"] | None) -> int | None:
    """The number of the checkpoint that a user has asked for; None means the newest."""
    if not isinstance(step, str):
        return step
    if step != "best":
        raise Refused(
            f"step={step!r}: expected a number, 'best', or None for the newest checkpoint"
        )
    return find_best_step(folder)


def find_best_step(folder: Path, ranking: Sequence[str] = ("", "")) -> int:
    """The checkpoint that `Keep(best=...)` has kept; of equal ones the newest.

    Args:
      ranking: the metric and its direction, for checkpoints that do not name them.

    Raises:
      Refused: the run does not rank its checkpoints, or none of them has that metric.
    """
    extras = read_extras(folder)
    if not extras:
        raise Refused(f"step='best', but {folder} has no checkpoints: expected the folder of a run")

    chosen = extras[max(extras)].get(BEST_STEP)
    if chosen:
        if chosen not in extras or extras[chosen].get(BEST_STEP, chosen) != chosen:
            raise Refused(
                f"the sites have chosen step {chosen} as the best, which {folder} has missed or not kept: "
                "load it from the run of another site"
            )
        return chosen

    metric, better = next((x[BEST] for x in reversed(extras.values()) if BEST in x), ranking)
    scores = find_comparable_scores(folder, extras, metric)
    if not scores:
        raise Refused(
            f"step='best', but no checkpoint in {folder} is ranked by a metric: write one of the steps "
            f"{[*extras]}, or train with keep=jd.checkpoint.Keep(best='valid/loss') or --best valid/loss"
        )
    sign = 1 if better == "higher" else -1
    return max(scores, key=lambda step: (sign * scores[step], step))


def find_last_evaluation_change(stored: StoredRun) -> int:
    """The step after which a run last resumed with other evaluations or data for them; 0 if it never has."""
    return max(_list_evaluation_changes(stored), default=0)


def read_extras(folder: Path) -> dict[int, dict[str, Any]]:
    """What each checkpoint of a run holds besides its arrays."""
    checkpoints = folder / CHECKPOINTS
    return {
        step: manifest.read_extra(checkpoints / str(step))
        for step in step_folders.steps(checkpoints)
    }


def find_comparable_scores(
    folder: Path, extras: Mapping[int, Any], metric: str
) -> dict[int, float]:
    """The result of `find_current_scores`, or all scores if no checkpoint has a current one yet."""
    if not metric:
        return {}
    current_scores = find_current_scores(StoredRun.read(folder), extras, metric)
    return current_scores or _get_scores(extras, metric)


def find_current_scores(
    stored: StoredRun, extras: Mapping[int, Any], metric: str
) -> dict[int, float]:
    """The metric of each checkpoint that the run's present evaluations have measured."""
    changed_at = find_last_evaluation_change(stored)
    scores = {step: x for step, x in _get_scores(extras, metric).items() if step > changed_at}
    for step, metrics in stored.record.get(LATE_EVALUATION, {}).items():
        if int(step) in extras and metric in metrics:
            scores[int(step)] = metrics[metric]
    return scores


def list_earlier_winners(
    stored: StoredRun, extras: Mapping[int, Any], metric: str | None
) -> set[int]:
    """The checkpoints that were the best by another metric, or by evaluations that have changed since."""
    changes = sorted(_list_evaluation_changes(stored))
    # Checkpoints compete if they have the same metric, and the same number of changes before them.
    current_contest = (len(changes), metric)
    contests: dict[tuple[int, str], list[tuple[float, int]]] = {}
    for step, extra in extras.items():
        name, better = extra.get(BEST, ("", ""))
        score = extra.get(EVALUATION, {}).get(name)
        contest = (bisect.bisect_left(changes, step), name)
        if score is not None and contest != current_contest:
            signed_score = score if better == "higher" else -score
            contests.setdefault(contest, []).append((signed_score, step))
    return {step for _, step in map(max, contests.values())}


def _get_scores(extras: Mapping[int, Any], metric: str) -> dict[int, float]:
    return {
        step: x[EVALUATION][metric] for step, x in extras.items() if metric in x.get(EVALUATION, {})
    }


def _list_evaluation_changes(stored: StoredRun) -> list[int]:
    return [change["step"] for change in stored.changes if change["of_evaluations"]]
