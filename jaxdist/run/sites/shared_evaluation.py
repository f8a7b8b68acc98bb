"""Federated evaluation: pools the sums of the sites, and applies `stop` and `Keep.best` once for all."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.processes import coordinator
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.run.evaluation.evaluate import evaluations_due
from jaxdist.run.experiment import Experiment, better_of
from jaxdist.run.loop.history import evaluation_record
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.state.best_checkpoint import find_last_evaluation_change
from jaxdist.sites.protocol.evaluation import drop_irregular
from jaxdist.sites.protocol.records import EvaluationResult, Report
from jaxdist.sites.settings import Joint
from jaxdist.storage.metric_records import POOLED
from jaxdist.storage.stored_run import StoredRun
from jaxdist.tasks.base import Pooling
from jaxdist.tasks.pooling import pooling_of

# The keys of `Report.votes`.
STOP = "stop"
BEST = "best"
VETO = "veto"


def list_intervals(experiment: Experiment, joint: Joint) -> list[int]:
    """The intervals at which a site evaluates with the others; none if it has nothing to share or decide."""
    # Between the rounds of all sites, each site of a topology has a model of its own, and so its own best.
    has_best = experiment.keep.best is not None and joint.topology is None
    if not (joint.share_metrics or experiment.stop is not None or has_best):
        return []
    periods = {
        int(x.every or experiment.evaluate_every) for x in experiment.task.evaluations.values()
    }
    return sorted(periods or {experiment.evaluate_every})


def prefix_pooled(metrics: Mapping[str, float]) -> dict[str, float]:
    """Names pooled metrics as a run records them.

    >>> prefix_pooled({"test/auc": 0.5})
    {'test/pooled_auc': 0.5}
    """
    return {name.replace("/", f"/{POOLED}", 1): x for name, x in metrics.items()}


class SharedEvaluation:
    """Answers the protocol's requests `Evaluate` and `Judge`.

    A criterion is applied to the pooled metrics if these have what it needs. Otherwise each site applies it
    to its own metrics and votes, if it has them: a stop needs all votes, and a new best model half of them.

    Attributes:
      local: the newest metrics on this site's own examples, by their step.
    """

    def __init__(self, run: PreparedRun, joint: Joint, context: RunContext) -> None:
        self.local: dict[int, dict[str, float]] = {}
        self._run = run
        self._experiment = run.experiment
        self._joint = joint
        self._changed_at = 0
        if coordinator.is_first():
            self._changed_at = find_last_evaluation_change(StoredRun.read(context.folder))
        self._poolings: dict[str, Pooling] = {}
        self._layouts: dict[str, dict[str, Any]] = {}  # The shapes of the sums of each evaluation.
        self._warnings: set[str] = set()

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Runs the evaluations that have become due since the previous result."""
        evaluator = self._run.evaluator
        passed_steps = range(max(earlier, default=0) + 1, step + 1)
        names = evaluations_due(evaluator, passed_steps, self._experiment.steps)
        if not names:  # Another site has asked for this evaluation.
            names = list(self._experiment.task.evaluations)
        merged: dict[str, Any] = {}  # The evaluator fills it in.
        self.local = {step: evaluator.measure(state, names, merged)}
        if not coordinator.is_first():
            return Report()

        votes = self._vote(step, earlier, best)
        sums = {name: self._select_sums(name, x) for name, x in merged.items()}
        return Report({name: x for name, x in sums.items() if x}, votes, self._changed_at)

    def _vote(self, step: int, earlier: Sequence[int], best: int) -> dict[str, bool | None]:
        """Applies the criteria to the metrics of this site alone."""
        current = _add_pooled_names(evaluation_record(step, _keep_finite(self.local[step])))
        history = {
            record["step"]: _add_pooled_names(record)
            for record in self._run.history
            if record["step"] > self._changed_at
        }
        votes: dict[str, bool | None] = {}

        earlier_records = [history[n] for n in earlier if n in history]
        stop = self._should_stop([*earlier_records, current])
        if stop is not None:
            votes[STOP] = stop

        metric = self._experiment.keep.best or ""
        best_record = history.get(best, {})
        if metric in current:
            best_value = best_record.get(metric)
            votes[BEST] = (
                None if best_value is None else self._is_better(current[metric], best_value)
            )
        elif metric in _add_pooled_names(self.local[step]) and metric in best_record:
            votes[VETO] = True  # The metric was finite for the best model, and is not for this one.
        return votes

    def _select_sums(self, name: str, merged: Any) -> dict[str, Any] | None:
        """What may leave the site of an evaluation."""
        joint = self._joint
        evaluation = self._experiment.task.evaluations[name]
        pooling = self._poolings.get(name) or pooling_of(evaluation, merged)
        if not pooling:
            if joint.share_metrics:
                self._warn(
                    f"the evaluation {name!r} is not shared, because its results are not sums"
                )
            return None

        examples, arrays = pooling.summarize(merged)
        # A site that shares nothing may still have to pool the sums of the others.
        self._poolings[name] = pooling
        self._layouts[name] = _describe_layout(arrays)

        if not joint.share_metrics:
            return None
        if examples < joint.min_examples:
            self._warn(
                f"the evaluation {name!r} is not shared, because its {examples} examples are fewer than "
                f"min_examples={joint.min_examples}"
            )
            return None
        if not all(np.isfinite(x).all() for x in arrays.values()):
            self._warn(f"the evaluation {name!r} is not shared while its sums are not finite")
            return None
        return {key: np.asarray(x).tolist() for key, x in arrays.items()}

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[EvaluationResult]
    ) -> EvaluationResult:
        """Decides for all sites."""
        metrics, sites = self._pool_reports(reports)
        result = EvaluationResult(step, metrics, sites, best=earlier[-1].best if earlier else 0)
        changed_at = max(report.changed_at for report in reports.values())
        regular = drop_irregular(earlier, list_intervals(self._experiment, self._joint))
        counted = [x for x in regular if x.step > changed_at]
        result = result._replace(stop=self._decide_stop(result, reports, counted))
        earlier = [x for x in earlier if x.step > changed_at]
        return self._choose_best(result, reports, earlier, changed_at)

    def _pool_reports(
        self, reports: Mapping[int, Report]
    ) -> tuple[dict[str, float], dict[str, list[int]]]:
        """The pooled metrics, and the sites whose sums are in each evaluation."""
        metrics = {}
        sites = {}
        for name in self._poolings:
            sums = {site: x.sums[name] for site, x in reports.items() if name in x.sums}
            if any(_describe_layout(x) != self._layouts[name] for x in sums.values()):
                self._warn(
                    f"the evaluation {name!r} is not pooled, because the sites measure different things"
                )
            elif len(sums) == 1:
                self._warn(
                    f"the evaluation {name!r} is not pooled while only site {min(sums)} shares it"
                )
            elif sums:
                metrics |= self._compute_pooled_metrics(name, [*sums.values()])
                sites[name] = [*sums]
        return metrics, sites

    def _decide_stop(
        self,
        result: EvaluationResult,
        reports: Mapping[int, Report],
        earlier: Sequence[EvaluationResult],
    ) -> bool:
        if result.sites:
            comparable = [x for x in (*earlier, result) if _is_comparable(x, result)]
            records = [{"step": x.step, **_add_pooled_names(x.metrics)} for x in comparable]
            stop = self._should_stop(records)
            if stop is not None:
                return stop

        votes = _collect_votes(reports, STOP)
        if votes and self._joint.share_metrics:
            self._warn("the sites vote on when to stop while the metric for that is not pooled")
        return bool(votes) and all(votes)

    def _choose_best(
        self,
        result: EvaluationResult,
        reports: Mapping[int, Report],
        earlier: Sequence[EvaluationResult],
        changed_at: int,
    ) -> EvaluationResult:
        """The same result, with its own model as the best one if it is."""
        name, _, _ = (self._experiment.keep.best or "").partition("/")
        sums = {str(site): reports[site].sums[name] for site in result.sites.get(name, ())}
        if result.best > changed_at:
            best_sums = next((x.sums for x in earlier if x.step == result.best), {})
        else:  # Without a rival, the model ties with itself, and so wins.
            best_sums = sums

        is_best = self._is_best(name, sums, best_sums)
        if is_best is None:
            votes = _collect_votes(reports, BEST)
            is_outdated = 0 < result.best <= changed_at
            is_best = bool(votes) and (is_outdated or votes.count(True) >= votes.count(False))
        if is_best and not _collect_votes(reports, VETO):
            return result._replace(best=result.step, sums=sums)
        return result

    def _compute_pooled_metrics(
        self, name: str, site_sums: Sequence[Mapping[str, Any]]
    ) -> dict[str, float]:
        """The metrics of an evaluation on the examples of some sites; empty if they have other sums."""
        compute = self._poolings[name].compute
        layout = self._layouts[name]
        if compute is None or any(x.keys() != layout.keys() for x in site_sums):
            return {}
        total = {key: np.sum([x[key] for x in site_sums], axis=0) for key in layout}
        return _keep_finite({f"{name}/{metric}": float(x) for metric, x in compute(total).items()})

    def _should_stop(self, records: Sequence[Mapping[str, float]]) -> bool | None:
        """What the stopping criterion says; None without one, or if the newest record lacks its metric."""
        criterion = self._experiment.stop
        if criterion is None:
            return None
        needed: set[str] = set()

        def get_direction(name: str) -> str:
            needed.add(name)
            return better_of(self._experiment, name)

        try:
            stop = bool(criterion(records, get_direction))
        except KeyError as error:
            self._warn(f"the stopping criterion needs {error}, which is missing or not pooled")
            return None
        return stop if needed <= records[-1].keys() else None

    def _is_best(
        self, name: str, current: Mapping[str, Any], best: Mapping[str, Any]
    ) -> bool | None:
        """Compares two models by the sums of the sites that have evaluated both; None if that fails."""
        sites = [site for site in current if site in best]
        if not sites:
            return None

        def compute_metric(sums: Mapping[str, Any]) -> float | None:
            metrics = self._compute_pooled_metrics(name, [sums[site] for site in sites])
            return _add_pooled_names(metrics).get(self._experiment.keep.best or "")

        new = compute_metric(current)
        old = compute_metric(best)
        if new is None or old is None:
            return None
        return self._is_better(new, old)

    def _is_better(self, new: float, old: float) -> bool:
        is_higher = better_of(self._experiment, self._experiment.keep.best or "") == "higher"
        return new >= old if is_higher else new <= old

    def _warn(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            warn_in_first_process(message)


def _describe_layout(sums: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    return {key: np.shape(x) for key, x in sums.items()}


def _collect_votes(reports: Mapping[int, Report], question: str) -> list[bool | None]:
    return [report.votes[question] for report in reports.values() if question in report.votes]


def _is_comparable(result: EvaluationResult, newest: EvaluationResult) -> bool:
    """Metrics of the examples of other sites cannot be compared with the newest ones."""
    common = result.sites.keys() & newest.sites.keys()
    return bool(result.sites) and all(result.sites[name] == newest.sites[name] for name in common)


def _add_pooled_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """A criterion may name a metric with the prefix of the pooled ones, or without."""
    return {**metrics, **prefix_pooled(metrics)}


def _keep_finite(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: x for name, x in metrics.items() if math.isfinite(x)}
