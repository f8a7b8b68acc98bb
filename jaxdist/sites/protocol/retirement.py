"""A site whose privacy budget is spent sends nothing more, and waits for the final model of the others."""

from collections.abc import Mapping

from jaxdist.sites.protocol import polling, requests
from jaxdist.sites.protocol.config import PATIENCE_SECONDS, ProtocolConfig
from jaxdist.sites.protocol.records import Header
from jaxdist.sites.protocol.requests import MESSAGES, RETIRED, Procedure
from jaxdist.sites.protocol.round_logger import format_sites


class BudgetSpent(Exception):
    """The budget does not cover the next message."""


def check_budget(config: ProtocolConfig, step: int) -> Procedure[None]:
    """Raises `BudgetSpent` before local steps that no message could carry any more."""
    steps = config.period - (step + config.delay) % config.period
    if step + steps + config.delay <= config.steps and (yield requests.StepsLeft()) < steps:
        raise BudgetSpent


def count_needed_sites(config: ProtocolConfig, number: int, announced: Mapping[int, int]) -> int:
    """`min_sites`, less the sites whose budget has ended shortly before the training.

    The steps of a message that a kill has cut off stay spent, so their site lacks them in the last rounds.
    """
    if not config.is_in_last_tenth(number):
        return config.min_sites
    remaining = config.sites - sum(n == RETIRED for n in announced.values())
    return max(min(config.min_sites, remaining), config.fewest_sites)


def explain_too_few_sites(config: ProtocolConfig, number: int, announced: Mapping[int, int]) -> str:
    """Says why there can be no further round; empty if enough sites have a budget."""
    retired = [site for site, n in announced.items() if n == RETIRED]
    if config.sites - len(retired) >= count_needed_sites(config, number, announced):
        return ""
    fewer = "a smaller min_sites, or with " if len(retired) < config.sites else ""
    return (
        f"the privacy budget of {format_sites(retired)} is spent, and a round needs "
        f"min_sites={config.min_sites}, so the training stops here; it can resume with "
        f"{fewer}a larger epsilon and total_epsilon"
    )


def await_the_end(config: ProtocolConfig) -> Procedure[str]:
    """Returns when the training is over, or with the reason why the others do not continue it."""
    active_at = yield requests.Now()
    while True:
        announced = yield requests.Announced()
        if announced.get(config.site) != RETIRED:
            yield requests.Announce(config.site, RETIRED)
            continue

        # The locks come first, because a site may decide a round just before it ends.
        running = yield from requests.filter_running(
            x for x in range(config.sites) if announced.get(x) != RETIRED
        )
        number, record = yield from polling.read_newest_round()
        is_over = yield from polling.ends_training(config, number, record)
        now = yield requests.Now()

        if is_over:
            # The others replace their messages by the final model before they end.
            if not running or now - active_at > config.deadline_seconds:
                return ""
        elif running:
            active_at = now
        elif reason := explain_too_few_sites(config, number + 1, announced):
            return reason
        elif now - active_at > max(config.deadline_seconds, PATIENCE_SECONDS):
            return (
                "the privacy budget of this site is spent, and no other site is training; start this one "
                "again for the final model"
            )
        yield from requests.pause(config.pauses[1])


def count_sent_steps(config: ProtocolConfig) -> Procedure[int]:
    """A lower bound on the steps that this site has sent, by which it notices a lost or outdated ledger."""
    number, record = yield from polling.read_newest_round()
    next_header = yield requests.Read(MESSAGES, number + 1, config.site)
    steps = record.totals[config.site].steps if record.totals else 0
    if isinstance(next_header, Header):
        steps += next_header.steps
    # The first messages of a streaming site claim whole periods.
    return max(steps - config.delay, min(steps, 1))
