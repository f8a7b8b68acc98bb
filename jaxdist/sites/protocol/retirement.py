"""A site whose privacy budget is spent sends nothing more, and waits for the final model of the others."""

from collections.abc import Mapping

from jaxdist.sites.protocol import polling, requests
from jaxdist.sites.protocol.narration import listed
from jaxdist.sites.protocol.records import Metadata
from jaxdist.sites.protocol.requests import MESSAGES, RETIRED, Procedure
from jaxdist.sites.protocol.rules import PATIENCE_SECONDS, Rules


class BudgetSpent(Exception):
    """The budget does not cover the next message."""


def check_budget(rules: Rules, step: int) -> Procedure[None]:
    """Raises `BudgetSpent` before local steps that no message could carry any more."""
    steps = rules.period - (step + rules.delay) % rules.period
    if step + steps + rules.delay <= rules.steps and (yield requests.StepsLeft()) < steps:
        raise BudgetSpent


def too_few(rules: Rules, announced: Mapping[int, int]) -> str:
    """Says why there can be no further round; empty if enough sites have a budget."""
    retired = [site for site, n in announced.items() if n == RETIRED]
    if rules.sites - len(retired) >= rules.min_sites:
        return ""
    fewer = "a smaller min_sites, or with " if len(retired) < rules.sites else ""
    return (
        f"the privacy budget of {listed(retired)} is spent, and a round needs min_sites={rules.min_sites}, "
        f"so the training ends with the model so far; it can resume with {fewer}a larger epsilon and "
        "total_epsilon"
    )


def await_the_end(rules: Rules) -> Procedure[str]:
    """Returns when the training is over, or with the reason why the others do not continue it."""
    active_at = yield requests.Now()
    while True:
        announced = yield requests.Announced()
        if announced.get(rules.site) != RETIRED:
            yield requests.Announce(rules.site, RETIRED)
            continue

        # The locks come first, because a site may decide a round just before it ends.
        running = yield from requests.running(
            x for x in range(rules.sites) if announced.get(x) != RETIRED
        )
        number, record = yield from polling.read_newest_round()
        is_over = yield from polling.ends_training(rules, number, record)
        now = yield requests.Now()

        if is_over:
            # The others replace their messages by the final model before they end.
            if not running or now - active_at > rules.deadline_seconds:
                return ""
        elif running:
            active_at = now
        elif reason := too_few(rules, announced):
            return reason
        elif now - active_at > max(rules.deadline_seconds, PATIENCE_SECONDS):
            return (
                "the privacy budget of this site is spent, and no other site is training; start this one "
                "again for the final model"
            )
        yield from requests.pause(rules.pauses[1])


def steps_sent(rules: Rules) -> Procedure[int]:
    """A lower bound on the steps that this site has sent, by which it notices a lost or outdated ledger."""
    number, record = yield from polling.read_newest_round()
    next_header = yield requests.Read(MESSAGES, number + 1, rules.site)
    steps = record.totals[rules.site].steps if record.totals else 0
    if isinstance(next_header, Metadata):
        steps += next_header.steps
    # The first messages of a streaming site claim whole periods.
    return max(steps - rules.delay, min(steps, 1))
