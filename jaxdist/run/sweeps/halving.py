"""Successive halving: trains all settings of a sweep for a few steps, and only the better ones for more.

Jamieson and Talwalkar, Non-stochastic best arm identification and hyperparameter optimization, AISTATS 2016,
arXiv:1502.07943.
"""

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jaxdist.checkpoint import step_folders
from jaxdist.errors import Refused
from jaxdist.run.config.config_file import Config
from jaxdist.run.early_stopping import stop_after
from jaxdist.run.evaluation.metric_checks import directions
from jaxdist.run.experiment import Experiment, better_of, get_best_metric
from jaxdist.run.loop.history import History, read_counted_evaluations
from jaxdist.run.reports.comparison import is_validation
from jaxdist.run.sweeps import results_table, sweep
from jaxdist.run.sweeps.existing_runs import check_folders
from jaxdist.run.sweeps.sweep import Member
from jaxdist.storage.metric_records import (
    format_metric,
    is_evaluated,
    may_be_evaluated,
    metric_names,
    stream_metrics,
)
from jaxdist.type_aliases import Log, SweepResume
from jaxdist.worker.shapes import round_up


class Trial(NamedTuple):
    """A run of the sweep.

    Attributes:
      member: its name and its setting.
      config: its config, with the full number of steps.
    """

    member: Member
    config: Config
    folder: Path


class End(NamedTuple):
    """The step at which a setting's training ended, and why.

    Attributes:
      step: its last step.
      reason: a phrase for the user.
    """

    step: int
    reason: str


def budgets(steps: int, *, settings: int, every: int) -> list[int]:
    """The steps after which settings are compared, and the last step.

    With s steps and n settings they are s/2ᵏ for k from ⌈log₂ n⌉ to 0, each rounded up to an evaluation.

    Args:
      steps: the full length of a run.
      settings: how many are compared.
      every: the number of steps between two evaluations.

    Example:
      >>> budgets(800, settings=5, every=10), budgets(800, settings=5, every=250)
      ([100, 200, 400, 800], [250, 500, 800])
    """
    halvings = (settings - 1).bit_length()
    return sorted({min(-(-steps // (every << k)) * every, steps) for k in range(halvings + 1)})


def run_all(
    path: str,
    arguments: Sequence[str],
    folder: Path,
    runs: Sequence[Member],
    *,
    metric: str | None = None,
    one_by_one: bool = False,
    log: Log = print,
    resume: SweepResume = "auto",
) -> dict[str, End] | None:
    """Trains all settings for a few steps, and the better half for twice as many, until the last step.

    A setting is judged by the mean of a metric over its seeds. All decisions follow from the folders of the
    runs, so a sweep that was interrupted continues where it was.

    Args:
      path: the config file.
      arguments: options that all runs have in common.
      folder: the folder of the sweep.
      runs: the result of `sweep.members`.
      metric: the metric that ranks the settings, as `NAME/METRIC`. None means that of `Keep.best`, or else
        the first one with a direction.
      one_by_one: see `sweep.run_all`.
      log: shows a message to the user.
      resume: see `check_folders`.

    Returns:
      The end of each setting, best first; None after Ctrl-C.

    Raises:
      Refused: see `sweep.run_all`; there are fewer than two settings, the metric has no direction, or there
        is no evaluation before the last step.
    """
    configs = sweep.read_all(path, arguments, runs, log, folder)
    return train_all(
        configs, folder, runs, metric=metric, one_by_one=one_by_one, log=log, resume=resume
    )


def train_all(
    configs: Sequence[Config],
    folder: Path,
    runs: Sequence[Member],
    *,
    metric: str | None = None,
    one_by_one: bool,
    log: Log,
    resume: SweepResume = "auto",
) -> dict[str, End] | None:
    """Successive halving with a config for each run; see `run_all`."""
    settings: dict[str, list[Trial]] = {}
    for run, config in zip(runs, configs, strict=True):
        settings.setdefault(run.group, []).append(Trial(run, config, folder / run.name))
    metric = metric or get_best_metric(configs[0].experiment)
    steps = _comparisons(settings, metric)
    every = [*itertools.chain(*settings.values())]
    check_folders([x.config for x in every], [x.folder for x in every], log, resume=resume)
    left, ends = list(settings), {}
    for step in steps:
        log(f"halving: {len(left)} of {len(settings)} settings until step {step} of {steps[-1]}")
        trials = {name: settings[name] for name in left}
        every = [*itertools.chain(*trials.values())]
        if not _train(every, step, folder=folder, one_by_one=one_by_one, log=log):
            return None
        metric = metric or _metric(trials)
        ranked = _ranked(trials, metric, step)
        left = [*ranked][: -(-len(ranked) // 2)] if step < steps[-1] else []
        left = [name for name in left if math.isfinite(ranked[name])]
        # Settings that end later are better, and come first.
        ends = _ends(trials, ranked, left, metric) | ends
        if not left:
            return ends
    return ends


def table(ends: Mapping[str, End], folder: Path, runs: Sequence[Member]) -> str:
    """The table of a sweep, best setting first, with the step and the reason of each end.

    Args:
      ends: the result of `run_all`.
      folder: the folder of the sweep.
      runs: the result of `sweep.members`.
    """
    more = {
        "ended at step": {name: f"{end.step:,}" for name, end in ends.items()},
        "because": {name: end.reason for name, end in ends.items()},
    }
    ranked = [run for name in ends for run in runs if run.group == name]
    return results_table.table(ranked, folder, more=more)


def _comparisons(settings: Mapping[str, Sequence[Trial]], metric: str | None) -> list[int]:
    """The steps after which the settings are compared, and the last step."""
    if len(settings) < 2:
        raise Refused(
            "--halving compares settings, and there is only one: write --set learning_rate=0.05,0.1,0.2"
        )
    rhythms = set()
    longest_period = 1
    for trial in itertools.chain(*settings.values()):
        experiment = trial.config.experiment
        evaluations = experiment.task.evaluations
        name = metric.partition("/")[0] if metric else _evaluation(experiment)
        if name not in evaluations or (metric and not better_of(experiment, metric)):
            raise Refused(
                f"{f'--metric {metric}' if metric else '--halving'}: expected a metric NAME/METRIC of an "
                'evaluation with better="higher" or "lower"; write --metric test/accuracy'
            )
        rhythms.add((experiment.steps, evaluations[name].every or experiment.evaluate_every))
        longest_period = max(longest_period, experiment.algorithm.features.readout_period)
    if len(rhythms) > 1:
        raise Refused(
            "--halving compares settings after equal steps: expected the same steps and evaluations for all, "
            f"got {' and '.join(f'{steps} steps, evaluated every {n}' for steps, n in sorted(rhythms))}"
        )
    ((steps, every),) = rhythms
    if every >= steps:
        raise Refused(
            f"--halving needs an evaluation before the last step {steps}: write "
            f"evaluate_every={steps // 8 or 1} in the config"
        )
    # Before its first outer step, a setting would compete with its untrained model.
    return budgets(steps, settings=len(settings), every=round_up(longest_period, every))


def _train(trials: Sequence[Trial], step: int, *, folder: Path, one_by_one: bool, log: Log) -> bool:
    """Trains runs up to their first evaluation that counts from a step on, unless they have it already."""
    left = [trial for trial in trials if not _has_reached(trial, step)]
    configs = []
    for trial in left:
        experiment = trial.config.experiment
        if step < experiment.steps:
            stop = stop_after(step, experiment.stop)
            experiment = dataclasses.replace(experiment, stop=stop)
        configs.append(trial.config._replace(experiment=experiment))
    runs = [trial.member for trial in left]
    return not left or sweep.train_all(configs, folder, runs, one_by_one=one_by_one, log=log)


def _has_reached(trial: Trial, step: int) -> bool:
    """Whether a run has an evaluation that counts at a step or after it."""
    return any(record["step"] >= step for record in _read_history(trial))


def _read_history(trial: Trial) -> History:
    return read_counted_evaluations(trial.config.experiment, trial.folder, _saved(trial))


def _saved(trial: Trial) -> int:
    """The step of the newest checkpoint of a run; 0 if there is none."""
    return step_folders.latest(trial.folder / "checkpoints") or 0


def _evaluation(experiment: Experiment) -> str:
    """The first evaluation with a direction, if possible of a validation set; empty if there is none."""
    names = directions(experiment.task.evaluations)
    return max(names, key=is_validation, default="")


def _metric(settings: Mapping[str, Sequence[Trial]]) -> str:
    """The first metric with a direction that the runs have recorded."""
    for trial in itertools.chain(*settings.values()):
        experiment = trial.config.experiment
        for name in metric_names(stream_metrics(trial.folder, wanted=may_be_evaluated)):
            if name.startswith(f"{_evaluation(experiment)}/") and better_of(experiment, name):
                return name
    raise Refused(
        "--halving: no run has recorded a metric with a direction; write --metric test/accuracy"
    )


def _ranked(settings: Mapping[str, Sequence[Trial]], metric: str, step: int) -> dict[str, float]:
    """The mean of a metric over the seeds of each setting, best first; NaN if one of them has diverged."""
    means = {
        name: float(np.mean([_value(trial, metric, step) for trial in trials]))
        for name, trials in settings.items()
    }
    sign = -1 if _direction(settings, metric) == "higher" else 1
    return dict(sorted(means.items(), key=lambda item: (math.isnan(item[1]), sign * item[1])))


def _direction(settings: Mapping[str, Sequence[Trial]], metric: str) -> str:
    return better_of(next(iter(settings.values()))[0].config.experiment, metric)


def _value(trial: Trial, metric: str, step: int) -> float:
    """The metric of the model that a run gives if `_train` ends it at a step; NaN if it has diverged."""
    experiment = trial.config.experiment
    counted = _read_history(trial)
    end = next((record["step"] for record in counted if record["step"] >= step), experiment.steps)
    history = [record for record in counted if record["step"] <= end]
    has_stopped = bool(experiment.stop and experiment.stop(history, partial(better_of, experiment)))
    if not has_stopped and _saved(trial) < step:
        return math.nan

    records = stream_metrics(trial.folder, wanted=may_be_evaluated)
    candidates = [x for x in records if x["step"] <= end and metric in x and is_evaluated(x)]
    best_metric = get_best_metric(experiment)
    if best_metric:
        sign = 1 if better_of(experiment, best_metric) == "higher" else -1
        candidates.sort(key=lambda record: sign * record.get(best_metric, -sign * math.inf))
    return candidates[-1][metric] if candidates else math.nan


def _ends(
    settings: Mapping[str, Sequence[Trial]],
    ranked: Mapping[str, float],
    left: Sequence[str],
    metric: str,
) -> dict[str, End]:
    """The last step and the reason for each setting that is eliminated."""
    limit = "at least" if _direction(settings, metric) == "higher" else "at most"
    ends = {}
    for name, value in ranked.items():
        if name in left:
            continue
        lines = (line for trial in settings[name] for line in stream_metrics(trial.folder))
        step = max((line["step"] for line in lines), default=0)
        if math.isnan(value):
            reason = f"no finite {metric}"
        elif left:
            cutoff = format_metric(ranked[left[-1]])
            reason = f"{metric} {format_metric(value)}, the better half has {limit} {cutoff}"
        elif step == settings[name][0].config.experiment.steps:
            reason = "all steps"
        else:
            reason = "ended by the config"
        ends[name] = End(step, reason)
    return ends
