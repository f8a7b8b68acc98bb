"""Federated evaluation: pools the sums of the sites, and applies `stop` and `Keep.best` once for all."""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.joint.protocol.records import Report, Verdict
from jaxdist.joint.settings import Joint
from jaxdist.processes import coordinator
from jaxdist.run.experiment import Experiment, better_of
from jaxdist.run.loop.evaluate import evaluations_due
from jaxdist.run.loop.history import evaluation_record
from jaxdist.run.loop.preparing import PreparedRun
from jaxdist.storage.metric_records import POOLED
from jaxdist.tasks.base import Pooling
from jaxdist.tasks.pooling import pooling_of
from jaxdist.type_aliases import Log

STOP, BEST = "stop", "best"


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
    to its own metrics and votes: a stop needs all votes, and a new best model half of them.

    Attributes:
      local: the newest metrics on this site's own examples, by their step.
    """

    def __init__(self, run: PreparedRun, joint: Joint, log: Log) -> None:
        self.local: dict[int, dict[str, float]] = {}
        self._run, self._experiment, self._joint, self._log = run, run.experiment, joint, log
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
        now = evaluation_record(step, _finite(self.local[step]))
        history, votes = {x["step"]: x for x in self._run.history}, {}
        if experiment.stop is not None:
            records = [*(history[x] for x in earlier if x in history), now]
            votes[STOP] = bool(experiment.stop(records, partial(better_of, experiment)))
        if metric := experiment.keep.best:
            then = history.get(best, {}).get(metric)
            is_unknown = metric in now and then is None
            votes[BEST] = None if is_unknown else self._is_better(now.get(metric), then)
        sums = {name: self._sums(name, x) for name, x in merged.items()}
        return Report({name: x for name, x in sums.items() if x}, votes)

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
        return {key: np.asarray(x).tolist() for key, x in arrays.items()}

    def judge(
        self, step: int, reports: Mapping[int, Report], earlier: Sequence[Verdict]
    ) -> Verdict:
        """Decides for all sites."""
        metrics, sites = {}, {}
        for name, pooling in self._poolings.items():
            sums = {site: x.sums[name] for site, x in reports.items() if name in x.sums}
            layouts = [{key: np.shape(x) for key, x in each.items()} for each in sums.values()]
            if any(layout != self._layouts[name] for layout in layouts):
                self._warn(
                    f"the evaluation {name!r} is not pooled, because the sites measure different things"
                )
            elif len(sums) > 1 and pooling.compute:
                total = {key: np.sum([x[key] for x in sums.values()], axis=0) for key in layouts[0]}
                metrics |= {f"{name}/{k}": float(x) for k, x in pooling.compute(total).items()}
                sites[name] = [*sums]
        now = Verdict(step, _finite(metrics), sites, best=earlier[-1].best if earlier else 0)
        stops, bests = (
            [x.votes[k] for x in reports.values() if k in x.votes] for k in (STOP, BEST)
        )
        if (stop := self._stops([*earlier, now])) is None:
            stop = bool(stops) and all(stops)
        if (is_best := self._is_best(now, earlier)) is None:
            is_best = bool(bests) and bests.count(True) >= bests.count(False)
        return now._replace(stop=stop, best=step if is_best else now.best)

    def _stops(self, verdicts: Sequence[Verdict]) -> bool | None:
        """What the criterion says of the pooled metrics; None if they have never had what it needs."""
        criterion, now, needed = self._experiment.stop, verdicts[-1], set[str]()
        known = {name for x in verdicts for name in _metrics(x)}
        if criterion is None or not known:
            return None

        def better(name: str) -> str:
            needed.add(name)
            return better_of(self._experiment, name)

        # Metrics of the examples of other sites cannot be compared with the newest ones.
        alike = [x for x in verdicts if all(now.sites.get(k, v) == v for k, v in x.sites.items())]
        try:
            stop = criterion([{"step": x.step, **_metrics(x)} for x in alike if x.metrics], better)
        except KeyError as error:
            stop, needed = False, {*error.args}
        if needed <= known:
            return bool(stop)
        return self._warn(f"{min(needed - known)} is not pooled, so the sites vote on when to stop")

    def _is_best(self, now: Verdict, earlier: Sequence[Verdict]) -> bool | None:
        """Whether the pooled metric is the best so far; None if it is not pooled."""
        metric = self._experiment.keep.best or ""
        best = next((x for x in earlier if x.step == now.best), Verdict(0))
        new, old = (_metrics(x).get(metric) for x in (now, best))
        if new is None or old is None:
            return None if new is old else old is None
        sites, then = (x.sites[metric.partition("/")[0]] for x in (now, best))
        return self._is_better(new, old) if sites == then else len(sites) > len(then)

    def _is_better(self, new: float | None, old: float | None) -> bool:
        sign = (
            1 if better_of(self._experiment, self._experiment.keep.best or "") == "higher" else -1
        )
        return new is not None and (old is None or sign * new >= sign * old)

    def _warn(self, line: str) -> None:
        if line not in self._lines:
            self._lines.add(line)
            self._log(f"warning: {line}")


def _metrics(verdict: Verdict) -> dict[str, float]:
    """A criterion may name a pooled metric with its prefix or without."""
    return {**verdict.metrics, **pooled_names(verdict.metrics)}


def _finite(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name: x for name, x in metrics.items() if math.isfinite(x)}
