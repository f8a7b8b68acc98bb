"""After some rounds the sites evaluate their model, and one verdict tells all whether it is best or final."""

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.meeting import QUIET_SECONDS
from jaxdist.sites.protocol.narration import listed
from jaxdist.sites.protocol.records import Report, Round, Verdict
from jaxdist.sites.protocol.requests import REPORTS, VERDICTS, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# A running site has at least this long for its evaluation, whatever the deadline.
LEAST_SECONDS = 60.0


class Verdicts:
    """The verdicts of a training. They are never removed, so that all sites know the same history."""

    def __init__(self, rules: Rules, log: Log) -> None:
        self._rules, self._log = rules, log
        self._known: dict[int, Verdict] = {}

    def on(self, number: int, record: Round, best: int) -> Procedure[Verdict]:
        """Evaluates the model after a round, and waits for the verdict; `best` is that of `Position`."""
        rules, step = self._rules, self._rules.step_after(number, record)
        new = [n for n in (yield requests.Numbers(VERDICTS)) if n not in self._known]
        self._known |= zip(new, (yield [requests.Read(VERDICTS, n) for n in new]), strict=True)
        earlier = [self._known[n] for n in sorted(self._known) if n < number]
        mine = Report()
        if rules.evaluate_every:
            best = max([best, *(x.best for x in earlier)])
            mine = yield requests.Evaluate([x.step for x in earlier], best)
        if number in self._known:
            return self._known[number]
        if rules.evaluate_every:
            yield requests.WriteReport(number, mine)
        if reports := (yield from self._collect(number, record, mine)):
            verdict = yield requests.Judge(step, reports, earlier)
            yield requests.Create(VERDICTS, number, verdict._replace(steps=rules.steps))
        self._known[number] = yield requests.Read(VERDICTS, number)
        yield requests.Remove(REPORTS, number + 1, rules.site)
        return self._known[number]

    def _collect(self, number: int, record: Round, mine: Report) -> Procedure[dict[int, Report]]:
        """The reports that arrive in time; empty if another site has reached the verdict meanwhile."""
        rules, began, is_reported = self._rules, (yield requests.Now()), False
        reports, pauses = {rules.site: mine}, poll_intervals(*rules.pauses)
        while True:
            waited = (yield requests.Now()) - began
            missing = [site for site in record.evaluators if site not in reports]
            stored = yield [requests.Read(REPORTS, number, site) for site in missing]
            reports |= {k: x for k, x in zip(missing, stored, strict=True) if isinstance(x, Report)}
            verdict, announced = yield [requests.Read(VERDICTS, number), requests.Announced()]
            if verdict is not None:
                return {}
            missing = [site for site in missing if site not in reports]
            # A site that waits for a snapshot cannot evaluate. One that knows more is the better judge.
            awaited = [site for site in missing if announced.get(site, 0) <= number + 1]
            awaited += [site for site, x in reports.items() if _knowledge(x) > _knowledge(mine)]
            if waited >= rules.deadline_seconds:
                awaited = (yield from requests.running(awaited)) if waited < LEAST_SECONDS else []
            if not awaited:
                if missing:
                    self._log(WarningMessage(f"the evaluation of {listed(missing)} is missing"))
                return dict(sorted(reports.items()))
            if waited >= QUIET_SECONDS and not is_reported:
                is_reported = True
                self._log(f"waiting for the evaluation of {listed(awaited)}")
            yield from requests.pause(next(pauses))


def _knowledge(report: Report) -> tuple[int, int]:
    """The numbers of criteria and of shared evaluations of a site."""
    return len(report.votes), len(report.sums)
