"""Tells the user of a site who takes part, with which weight, and whose data are in the final model."""

from collections.abc import Iterable, Sequence

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import EvaluationResult, Round, Totals
from jaxdist.sites.protocol.requests import LEFT, RETIRED, Announced, Procedure
from jaxdist.sites.protocol.weights import normalize
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# The warning of an unfair weight needs this many updates of the site, or fewer at the end of a training.
UPDATES = 8
FEWEST_UPDATES = 3
FAIR = 2 / 3  # A site's weight should be at least this fraction of what it would have on time.
FEWEST_ROUNDS = 10  # With fewer timed rounds, the sites have hardly trained together.


def format_sites(sites: Iterable[int]) -> str:
    """Names some sites.

    >>> format_sites([3]), format_sites({3, 1, 2})
    ('site 3', 'sites 1, 2 and 3')
    """
    *first, last = map(str, sorted(sites))
    return f"sites {', '.join(first)} and {last}" if first else f"site {last}"


class RoundLogger:
    """Follows the rounds of a site from the record `before` on, which is None if it is no longer stored."""

    def __init__(self, config: ProtocolConfig, before: Round | None, log: Log) -> None:
        self._config = config
        self._log = log
        self._expected = {*config.first_sites(), config.site}
        self._present = config.first_sites()
        self._totals: Sequence[Totals] = ()
        if before is not None:
            self._present = before.members() or self._present
            self._totals = before.totals or [Totals()] * config.sites
        self._checked_totals = (
            self._totals
        )  # The totals when the weight of this site was last checked.
        self._reported_weight = self._get_totals(config.site).weight
        self._has_warned = False

    def log_changes(self, step: int, record: Round) -> Procedure[None]:
        """Logs which sites are left out of a round, and which take part again."""
        config = self._config
        members = record.members()
        # Sites with ignored messages did arrive, and these have been logged already.
        left_out = sorted(self._present - members - record.ignored_sites() - {config.site})
        if left_out:
            announced = yield Announced()
            for site in left_out:
                explanation = self._explain_absence(site, record, announced.get(site))
                self._log(f"step {step}: site {site} {explanation}")

        for site in sorted(members - self._present - {config.site}):
            is_new = site not in config.first_sites() and not self._get_totals(site).rounds
            self._log(f"step {step}: site {site} {'joins' if is_new else 'takes part again'}")

        for update in record.deliveries:
            is_too_short = update.steps and not update.weight and not record.is_void
            if is_too_short and update.site == config.site:
                self._log(
                    f"step {step}: the update of this site is left out, because it has fewer steps than "
                    "those of the others since it took over the global model"
                )

    def note_round(self, number: int, record: Round) -> None:
        """Notes the newest round that this site has taken, and warns if its weight is unfairly small."""
        config = self._config
        self._present = record.members() | (record.ignored_sites() & self._present)
        self._expected |= {*record.members(), *record.absent}
        needed = config.fewest_sites if config.is_in_last_tenth(number) else config.min_sites
        if record.totals and not record.is_opening and len(record.members()) < needed:
            self._warn(
                f"site {record.by} has decided round {number} with fewer sites than "
                f"min_sites={config.min_sites}; write the same min_sites at all sites"
            )

        self._totals = record.totals or [Totals()] * config.sites
        if not self._checked_totals:
            self._checked_totals = self._totals
            self._reported_weight = self._totals[config.site].weight
        self._check_weight(FEWEST_UPDATES if config.is_last(number, record) else UPDATES)

    def pop_gained_weight(self) -> float:
        """The weight that this site's updates, on time or late, have received since the last call."""
        weight = self._get_totals(self._config.site).weight
        gain = max(weight - self._reported_weight, 0.0)
        self._reported_weight = weight
        return round(gain, 4)

    def log_pooled_metrics(self, result: EvaluationResult) -> None:
        """Logs each shared evaluation of the final model."""
        for name, sites in result.sites.items():
            metrics = [metric for metric in result.metrics if metric.startswith(f"{name}/")]
            values = ", ".join(f"{metric} {result.metrics[metric]:.4g}" for metric in metrics)
            self._log(f"the final model on the pooled examples of {format_sites(sites)}: {values}")

    def log_summary(self, number: int, record: Round) -> None:
        """Says whose data are in the model after the last round."""
        config = self._config
        totals = record.totals
        if not any(x.rounds for x in totals):
            self._log("the shared folder has no record of whose data are in the model")
            return

        weights = normalize([x.weight for x in totals])
        contributions = [
            f"site {site} ({x.rounds} of {record.summed} rounds, {weights[site]:.1%} of the weight)"
            for site, x in enumerate(totals)
            if x.rounds
        ]
        since = f" since step {config.first_step:,}" if config.first_step else ""
        # With a delay, void rounds are not summed.
        if record.summed < number - config.opening_round and not config.delay:
            since = f" since round {number - record.summed + 1}"
        self._log(f"the model has learned{since} from the data of {', '.join(contributions)}")

        never_counted = [site for site in self._expected if not totals[site].rounds]
        if never_counted:
            fix = f"to wait for every site, write min_sites={len(self._expected)}"
            if config.has_budget:
                fix += "; a site that has spent its privacy budget needs a larger epsilon and total_epsilon"
            self._warn(
                f"the model has not seen the data of {format_sites(never_counted)}{since}; {fix}"
            )
        rarely_counted = [site for site, x in enumerate(totals) if 0 < 2 * x.rounds < record.summed]
        if rarely_counted:
            self._warn(f"{format_sites(rarely_counted)} counted in fewer than half of the rounds")
        if config.round_seconds and number < min(FEWEST_ROUNDS, record.step / config.period / 2):
            times = "times" if number > 1 else "time"
            self._warn(
                f"the sites averaged their models only {number} {times}; write a smaller round_seconds, "
                "or leave it out"
            )

    def _get_totals(self, site: int) -> Totals:
        return self._totals[site] if self._totals else Totals()

    def _explain_absence(self, site: int, record: Round, announcement: int | None) -> str:
        if announcement == RETIRED:
            return "has spent its privacy budget, and sends nothing more"
        if announcement == LEFT:
            return "has ended its loop early, and is left out"

        if not self._config.wait_for_restart:
            reason = "has ended, is catching up, or did not come in time"
        elif self._config.is_lockstep and site not in record.absent:
            reason = f"did not come within {self._config.deadline_seconds:g} s"
        else:
            reason = "did not come in time"
        return f"is left out until it is back: it {reason}"

    def _check_weight(self, min_updates: int) -> None:
        """Compares this site's share of the weight with its share of the work since the last check."""
        site = self._config.site
        updates = self._totals[site].updates - self._checked_totals[site].updates
        if updates < min_updates:
            return

        pairs = list(zip(self._totals, self._checked_totals, strict=True))
        weight = normalize([new.weight - old.weight for new, old in pairs])[site]
        work = normalize([new.work - old.work for new, old in pairs])[site]
        late = self._totals[site].late - self._checked_totals[site].late
        self._checked_totals = self._totals

        # If no update was late, the others have only gained the weight of the rounds that this site missed.
        if late and weight < FAIR * work and not (self._has_warned or self._config.has_votes):
            self._has_warned = True
            self._warn(
                f"this site does {work:.0%} of the work and has {weight:.0%} of the weight, because "
                f"{late} of its last {updates} updates were late; {self._suggest_fix()}"
            )

    def _warn(self, message: str) -> None:
        self._log(WarningMessage(message))

    def _suggest_fix(self) -> str:
        if self._config.is_streaming:
            return (
                "leave out quorum, or give this site a smaller batch, so that its steps are as fast"
            )
        seconds = self._config.round_seconds
        if seconds is None:
            return "leave out quorum, or write round_seconds so that each site takes as many steps as it can"
        return (
            f"a round of {seconds:g} s is too short for its steps and its link: write "
            f"round_seconds={4 * seconds:g} or more at all sites"
        )
