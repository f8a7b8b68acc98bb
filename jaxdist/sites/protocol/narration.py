"""Tells the user of a site who takes part, with which weight, and whose data are in the final model."""

from collections.abc import Iterable

from jaxdist.sites.protocol.records import Round, Totals
from jaxdist.sites.protocol.requests import LEFT, RETIRED, Announced, Procedure
from jaxdist.sites.protocol.rules import Rules
from jaxdist.sites.protocol.weights import shares
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# The warning of an unfair weight needs this many updates of the site, or fewer at the end of a training.
UPDATES, FEWEST_UPDATES = 8, 3
FAIR = 2 / 3  # A site's weight should be at least this fraction of what it would have on time.
FEWEST_ROUNDS = 10  # With fewer timed rounds, the sites have hardly trained together.


def listed(sites: Iterable[int]) -> str:
    """Names some sites.

    >>> listed([3]), listed({3, 1, 2})
    ('site 3', 'sites 1, 2 and 3')
    """
    *first, last = map(str, sorted(sites))
    return f"sites {', '.join(first)} and {last}" if first else f"site {last}"


class Narrator:
    """Follows the rounds of a site from the record `before` on, which is None if it is no longer stored."""

    def __init__(self, rules: Rules, before: Round | None, log: Log) -> None:
        self._rules, self._log = rules, log
        self._present = (before and before.members()) or rules.first_sites()
        self._now = self._judged = before and (before.totals or [Totals()] * rules.sites)
        self._reported = self._now[rules.site].weight if self._now else 0.0
        self._has_warned, self._expected = False, {*rules.first_sites(), rules.site}

    def changes(self, step: int, record: Round) -> Procedure[None]:
        """Logs which sites are left out of a round, and which take part again."""
        rules, members = self._rules, record.members()
        # Sites with ignored messages did arrive, and these have been logged already.
        left_out = sorted(self._present - members - record.ignored_sites() - {rules.site})
        announced = (yield Announced()) if left_out else {}
        for absent in left_out:
            if announced.get(absent) == RETIRED:
                self._log(
                    f"step {step}: site {absent} has spent its privacy budget, and sends nothing more"
                )
                continue
            if announced.get(absent) == LEFT:
                self._log(f"step {step}: site {absent} has ended its loop early, and is left out")
                continue
            was_awaited = (
                rules.is_lockstep and rules.wait_for_restart and absent not in record.absent
            )
            why = f"within {rules.deadline_seconds:g} s" if was_awaited else "in time"
            gone = "" if rules.wait_for_restart else "has ended, is catching up, or "
            self._log(
                f"step {step}: site {absent} is left out until it is back: it {gone}did not come {why}"
            )
        for back in sorted(members - self._present - {rules.site}):
            is_new = back not in rules.first_sites() and not (self._now and self._now[back].rounds)
            self._log(f"step {step}: site {back} {'joins' if is_new else 'takes part again'}")

    def reach(self, number: int, record: Round) -> None:
        """Notes the newest round that this site has taken, and warns if its weight is unfairly small."""
        rules, site = self._rules, self._rules.site
        self._present = record.members() | (record.ignored_sites() & self._present)
        self._expected |= {*record.members(), *record.absent}
        if record.totals and not record.is_opening and len(record.members()) < rules.min_sites:
            self._log(
                WarningMessage(
                    f"site {record.by} has decided round {number} with fewer sites than "
                    f"min_sites={rules.min_sites}; write the same min_sites at all sites"
                )
            )
        self._now = now = record.totals or [Totals()] * rules.sites
        if self._judged is None:
            self._judged, self._reported = now, now[site].weight
        updates = now[site].updates - self._judged[site].updates
        if updates < (FEWEST_UPDATES if rules.is_last(number, record) else UPDATES):
            return
        pairs = [*zip(now, self._judged, strict=True)]
        weight = shares([a.weight - b.weight for a, b in pairs])[site]
        work = shares([a.work - b.work for a, b in pairs])[site]
        self._judged, late = now, now[site].late - self._judged[site].late
        # If no update was late, the others have only gained the weight of the rounds that this site missed.
        if late and weight < FAIR * work and not (self._has_warned or rules.has_votes):
            self._has_warned = True
            self._log(
                WarningMessage(
                    f"this site does {work:.0%} of the work and has {weight:.0%} of the weight, because "
                    f"{late} of its last {updates} updates were late; {self._remedy()}"
                )
            )

    def gained(self) -> float:
        """The weight that this site's updates, on time or late, have received since the last call."""
        now = self._now[self._rules.site].weight if self._now else 0.0
        before, self._reported = self._reported, now
        return round(max(now - before, 0.0), 4)

    def end(self, number: int, record: Round) -> None:
        """Says whose data are in the model after the last round."""
        rules, totals = self._rules, record.totals
        if not any(x.rounds for x in totals):
            return self._log("the shared folder has no record of whose data are in the model")
        each = [
            f"site {site} ({x.rounds} of {record.summed} rounds, {share:.1%} of the weight)"
            for site, (x, share) in enumerate(
                zip(totals, shares([x.weight for x in totals]), strict=True)
            )
            if x.rounds
        ]
        since = f" since step {rules.first_step:,}" if rules.first_step else ""
        # With a delay, void rounds are not summed.
        if record.summed < number - rules.opening_round and not rules.delay:
            since = f" since round {number - record.summed + 1}"
        self._log(f"the model has learned{since} from the data of {', '.join(each)}")
        if never := [site for site in self._expected if not totals[site].rounds]:
            self._log(
                WarningMessage(
                    f"the model has not seen the data of {listed(never)}{since}; to wait for every "
                    f"site, write min_sites={len(self._expected)}"
                )
            )
        if rare := [site for site, x in enumerate(totals) if 0 < 2 * x.rounds < record.summed]:
            self._log(WarningMessage(f"{listed(rare)} counted in fewer than half of the rounds"))
        if rules.round_seconds and number < min(FEWEST_ROUNDS, record.step / rules.period / 2):
            self._log(
                WarningMessage(
                    f"the sites averaged their models only {number} time{'s' * (number > 1)}; write "
                    "a smaller round_seconds, or leave it out"
                )
            )

    def _remedy(self) -> str:
        if self._rules.is_streaming:
            return (
                "leave out quorum, or give this site a smaller batch, so that its steps are as fast"
            )
        if (seconds := self._rules.round_seconds) is None:
            return "leave out quorum, or write round_seconds so that each site takes as many steps as it can"
        return (
            f"a round of {seconds:g} s is too short for its steps and its link: write "
            f"round_seconds={4 * seconds:g} or more at all sites"
        )
