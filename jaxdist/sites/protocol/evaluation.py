"""After some rounds the sites evaluate their model, and one result tells all whether it is best or final."""

from collections.abc import Sequence

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.open_round import QUIET_SECONDS
from jaxdist.sites.protocol.records import EvaluationResult, Report, Round
from jaxdist.sites.protocol.requests import EVALUATIONS, REPORTS, Procedure
from jaxdist.sites.protocol.round_logger import format_sites
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# A running site has at least this long for its evaluation, whatever the deadline.
LEAST_SECONDS = 60.0


class EvaluationHistory:
    """The evaluation results of a training. They are never removed, so all sites know the same history."""

    def __init__(self, config: ProtocolConfig, log: Log) -> None:
        self._config = config
        self._log = log
        self._results: dict[int, EvaluationResult] = {}

    def evaluate(self, number: int, record: Round, best: int) -> Procedure[EvaluationResult]:
        """Evaluates the model after a round, and waits for the result; `best` is that of `Position`."""
        config = self._config
        yield from self._read_new_results()
        earlier = [self._results[n] for n in sorted(self._results) if n < number]

        own_report = Report()
        if config.evaluate_every:
            best = max([best, *(result.best for result in earlier)])
            steps = [result.step for result in drop_irregular(earlier, config.evaluate_every)]
            own_report = yield requests.Evaluate(steps, best)
        if number in self._results:
            return self._results[number]

        if config.evaluate_every:
            yield requests.WriteReport(number, own_report)
        reports = yield from self._collect_reports(number, record, own_report)
        if reports:
            proposal = yield requests.Judge(config.step_after(number, record), reports, earlier)
            yield requests.Create(EVALUATIONS, number, proposal._replace(steps=config.steps))

        # Another site may have created its result first.
        self._results[number] = yield requests.Read(EVALUATIONS, number)
        yield requests.Remove(REPORTS, number + 1, config.site)
        return self._results[number]

    def _read_new_results(self) -> Procedure[None]:
        numbers = yield requests.Numbers(EVALUATIONS)
        unread = [number for number in numbers if number not in self._results]
        results = yield [requests.Read(EVALUATIONS, number) for number in unread]
        self._results.update(zip(unread, results, strict=True))

    def _collect_reports(
        self, number: int, record: Round, own_report: Report
    ) -> Procedure[dict[int, Report]]:
        """The reports that arrive in time; empty if another site has created the result meanwhile."""
        config = self._config
        began = yield requests.Now()
        reports = {config.site: own_report}
        pauses = poll_intervals(*config.pauses)
        has_logged = False
        while True:
            waited = (yield requests.Now()) - began
            reports |= yield from _read_reports(
                number, [site for site in record.evaluators if site not in reports]
            )
            result, announced = yield [requests.Read(EVALUATIONS, number), requests.Announced()]
            if result is not None:
                return {}

            # A site that waits for a snapshot cannot evaluate. One with more criteria should decide.
            missing = [site for site in record.evaluators if site not in reports]
            awaited = [site for site in missing if announced.get(site, 0) <= number + 1]
            own_criteria = _count_criteria(own_report)
            awaited += [site for site in reports if _count_criteria(reports[site]) > own_criteria]
            if waited >= max(config.deadline_seconds, LEAST_SECONDS):
                awaited = []
            elif waited >= config.deadline_seconds:
                awaited = yield from requests.filter_running(awaited)
            if not awaited:
                if missing:
                    self._log(
                        WarningMessage(f"the evaluation of {format_sites(missing)} is missing")
                    )
                return dict(sorted(reports.items()))

            if waited >= QUIET_SECONDS and not has_logged:
                has_logged = True
                self._log(f"waiting for the evaluation of {format_sites(awaited)}")
            yield from requests.pause(next(pauses))


def drop_irregular(
    results: Sequence[EvaluationResult], intervals: Sequence[int]
) -> list[EvaluationResult]:
    """Leaves out the results that exist only because the training ended there, before it was extended.

    >>> results = [EvaluationResult(10, steps=15), EvaluationResult(15, steps=15), EvaluationResult(20)]
    >>> [result.step for result in drop_irregular(results, [10])]
    [10, 20]
    """
    regular = []
    previous_step = 0
    for result in results:
        is_due = any(previous_step // every < result.step // every for every in intervals)
        if is_due or not 0 < result.steps <= result.step:
            regular.append(result)
        previous_step = result.step
    return regular


def _read_reports(number: int, sites: list[int]) -> Procedure[dict[int, Report]]:
    """The valid reports that some sites have written so far."""
    answers = yield [requests.Read(REPORTS, number, site) for site in sites]
    by_site = zip(sites, answers, strict=True)
    return {site: answer for site, answer in by_site if isinstance(answer, Report)}


def _count_criteria(report: Report) -> tuple[int, int]:
    """The numbers of criteria and of shared evaluations of a site."""
    return len(report.votes), len(report.sums)
