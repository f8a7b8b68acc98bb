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
from jaxdist.run.state.best_checkpoint import evaluations_changed_at
from jaxdist.sites.protocol.records import Report, Verdict
from jaxdist.sites.settings import Joint
from jaxdist.storage.metric_records import POOLED
from jaxdist.tasks.base import Pooling
from jaxdist.tasks.pooling import pooling_of

STOP, BEST, VETO = "stop", "best", "veto"


def intervals(experiment: Experiment, joint: Joint) -> list[int]:
    """The intervals at which a site evaluates with the others; none if it has nothing to share or decide."""
    # Between the rounds of all sites, each site of a topology has a model of its own, and so its own best.
    has_best = experiment.keep.best is not None and joint.topology is None
    if not (joint.share_metrics or experiment.stop is not None or has_best):
        return []
    each = {int(x.every or experiment.evaluate_every) for x in experiment.task.evaluations.values()}
    return sorted(each or {experiment.evaluate_every})


def pooled_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Names pooled metrics as a run records them.

    >>> pooled_names({"test/auc": 0.5})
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
        self._changed_at = evaluations_changed_at(context.folder) if coordinator.is_first() else 0
        self._poolings: dict[str, Pooling] = {}
        self._layouts: dict[str, dict[str, Any]] = {}  # The shapes of the sums of each evaluation.
        self._lines: set[str] = set()

    def report(self, state: State, step: int, earlier: Sequence[int], best: int) -> Report:
        """Runs the evaluations that have become due since the previous verdict."""
        experiment, evaluator, merged = self._experiment, self._run.evaluator, {}
        passed = range(max(earlier, default=0) + 1, step + 1)
        names = evaluations_due(evaluator, passed, experiment.steps) or [
            *experiment.task.evaluations
        ]
        self.local = {step: evaluator.measure(state, names, merged)}
        if not coordinator.is_first():
            return Report()
        now, votes = _with_both_names(evaluation_record(step, _finite(self.local[step]))), {}
        history = {
            x["step"]: _with_both_names(x)
            for x in self._run.history
            if x["step"] > self._changed_at
        }
        if (stop := self._stops([*(history[x] for x in earlier if x in history), now])) is not None:
            votes[STOP] = stop
        if (metric := experiment.keep.best or "") in now:
            then = history.get(best, {}).get(metric)
            votes[BEST] = None if then is None else self._is_better(now[metric], then)
        elif metric in _with_both_names(self.local[step]) and metric in history.get(best, {}):
            votes[VETO] = True  # The metric was finite for the best model, and is not for this one.
        sums = {name: self._sums(name, x) for name, x in merged.items()}
        return Report({name: x for name, x in sums.items() if x}, votes, self._changed_at)

    def _sums(self, name: str, merged: Any) -> dict[str, Any] | None:
        """What may leave the site of an evaluation."""
        joint, evaluation = self._joint, self._experiment.task.evaluations[name]
        if not (pooling := self._poolings.get(name) or pooling_of(evaluation, merged)):
            line = f"the evaluation {name!r} is not shared, because its results are not sums"
            return self._warn(line) if joint.share_metrics else None
        examples, arrays = pooling.summarize(merged)
        # A site that shares nothing may still have to pool the sums of the others.
        self._poolings[name] = pooling
        self._layouts[name] = {key: np.shape(x) for key, x in arrays.items()}
        if not joint.share_metrics:
            return None
        if examples < joint.min_examples:
            return self._warn(
                f"the evaluation {name!r} is not shared, because its {examples} examples are fewer than "
                f"min_examples={joint.min_examples}"
            )
        if not all(np.isfinite(x).all() for x in arrays.values()):
            return self._warn(
                f"the evaluation {name!r} is not shared while its sums are not finite"
            )
        return {key: np.asarray(x).tolist() for key, x in arrays.items()}

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[Verdict]
    ) -> Verdict:
        """Decides for all sites."""
        metrics, sites = {}, {}
        for name in self._poolings:
            sums = {site: x.sums[name] for site, x in reports.items() if name in x.sums}
            layouts = [{key: np.shape(x) for key, x in each.items()} for each in sums.values()]
            if any(layout != self._layouts[name] for layout in layouts):
                self._warn(
                    f"the evaluation {name!r} is not pooled, because the sites measure different things"
                )
            elif len(sums) == 1:
                self._warn(
                    f"the evaluation {name!r} is not pooled while only site {min(sums)} shares it"
                )
            elif sums:
                metrics |= self._pooled(name, [*sums.values()])
                sites[name] = [*sums]
        now = Verdict(step, metrics, sites, best=earlier[-1].best if earlier else 0)
        changed_at = max(x.changed_at for x in reports.values())
        earlier = [x for x in earlier if x.step > changed_at]
        stops, bests = (
            [x.votes[k] for x in reports.values() if k in x.votes] for k in (STOP, BEST)
        )
        # Metrics of the examples of other sites cannot be compared with the newest ones.
        alike = [
            x
            for x in (*earlier, now)
            if x.sites and all(sites.get(k, v) == v for k, v in x.sites.items())
        ]
        stop = (
            self._stops([{"step": x.step, **_with_both_names(x.metrics)} for x in alike])
            if sites
            else None
        )
        if stop is None:
            if stops and self._joint.share_metrics:
                self._warn("the sites vote on when to stop while the metric for that is not pooled")
            stop = bool(stops) and all(stops)
        name = (self._experiment.keep.best or "").partition("/")[0]
        ranked = {str(site): reports[site].sums[name] for site in sites.get(name, ())}
        best = next(
            (x.sums for x in earlier if x.step == now.best), {} if now.best > changed_at else ranked
        )
        if (is_best := self._is_best(name, ranked, best)) is None:
            is_outdated = 0 < now.best <= changed_at
            is_best = bool(bests) and (is_outdated or bests.count(True) >= bests.count(False))
        is_best = is_best and not any(VETO in x.votes for x in reports.values())
        return (now._replace(best=step, sums=ranked) if is_best else now)._replace(stop=stop)

    def _pooled(self, name: str, each: Sequence[Mapping[str, Any]]) -> dict[str, float]:
        """The metrics of an evaluation on the examples of some sites; empty if they have other sums."""
        compute, layout = self._poolings[name].compute, self._layouts[name]
        if compute is None or any(x.keys() != layout.keys() for x in each):
            return {}
        total = {key: np.sum([x[key] for x in each], axis=0) for key in layout}
        return _finite({f"{name}/{metric}": float(x) for metric, x in compute(total).items()})

    def _stops(self, records: Sequence[Mapping[str, float]]) -> bool | None:
        """What the stopping criterion says; None without one, or if the newest record lacks its metric."""
        criterion, needed = self._experiment.stop, set[str]()

        def better(name: str) -> str:
            needed.add(name)
            return better_of(self._experiment, name)

        try:
            stop = None if criterion is None else bool(criterion(records, better))
        except KeyError as error:
            return self._warn(
                f"the stopping criterion needs {error}, which is missing or not pooled"
            )
        return stop if needed <= records[-1].keys() else None

    def _is_best(self, name: str, now: Mapping[str, Any], best: Mapping[str, Any]) -> bool | None:
        """Compares two models by the sums of the sites that have evaluated both; None if that fails."""
        if not (sites := [site for site in now if site in best]):
            return None
        both = (self._pooled(name, [x[site] for site in sites]) for x in (now, best))
        new, old = (_with_both_names(x).get(self._experiment.keep.best or "") for x in both)
        return None if new is None or old is None else self._is_better(new, old)

    def _is_better(self, new: float, old: float) -> bool:
        is_higher = better_of(self._experiment, self._experiment.keep.best or "") == "higher"
        return new >= old if is_higher else new <= old

    def _warn(self, line: str) -> None:
        if line not in self._lines:
            self._lines.add(line)
            warn_in_first_process(line)


def _with_both_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """A criterion may name a metric with the prefix of the pooled ones, or without."""
    return {**metrics, **pooled_names(metrics)}


def _finite(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: x for name, x in metrics.items() if math.isfinite(x)}
