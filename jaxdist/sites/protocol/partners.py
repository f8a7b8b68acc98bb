"""A site that cannot take a round alone waits for the others before it reveals anything."""

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import PATIENCE_SECONDS, ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.open_round import QUIET_SECONDS
from jaxdist.sites.protocol.records import Header
from jaxdist.sites.protocol.requests import JOINED, MESSAGES, ROUNDS, Procedure
from jaxdist.sites.protocol.round_logger import format_sites
from jaxdist.type_aliases import Log


def await_partner(config: ProtocolConfig, log: Log) -> Procedure[None]:
    """Returns when another site has registered and is running, or the first round has begun."""
    others = [site for site in range(config.sites) if site != config.site]
    began = yield requests.Now()
    for attempt, seconds in enumerate(poll_intervals(*config.pauses)):
        running = set((yield from requests.filter_running(others)))
        registered = yield requests.Numbers(JOINED)
        if running.intersection(registered) or (yield from _has_begun(config)):
            return

        now = yield requests.Now()
        if not running and now - began >= config.deadline_seconds:
            raise requests.WaitedInVain(
                f"a round needs min_sites={config.min_sites}, and no other site came within "
                f"{now - began:.0f} s, so this one has sent no update: start the others, and this one "
                "again, perhaps with a larger deadline_seconds; to spend its privacy budget alone, write "
                "min_sites=1"
            )
        if not attempt:
            log(
                f"waiting up to {config.deadline_seconds:g} s for a partner before spending any privacy"
            )
        yield from requests.pause(seconds)


def await_sites(config: ProtocolConfig, log: Log) -> Procedure[None]:
    """Returns when `min_sites` sites have registered, or the first round has begun.

    A site with differential privacy is rejected beside one without. So a site whose user has forgotten to ask
    for privacy sends no update, even if it is the first to start.
    """
    began = yield requests.Now()
    has_logged = False
    for seconds in poll_intervals(*config.pauses):
        registered = {config.site, *(yield requests.Numbers(JOINED))}
        if len(registered) >= config.min_sites or (yield from _has_begun(config)):
            return

        absent = set(range(config.sites)) - registered
        waited = (yield requests.Now()) - began
        if waited >= config.deadline_seconds:
            running = yield from requests.filter_running(absent)
            if len(registered) + len(running) < config.min_sites or waited >= PATIENCE_SECONDS:
                raise requests.WaitedInVain(
                    f"a round needs a quorum of min_sites={config.min_sites}, and {format_sites(absent)} "
                    f"did not come within {waited:.0f} s, so this one has sent no update: see whether they "
                    "were rejected, start them, and then this one again"
                )
        if waited >= QUIET_SECONDS and not has_logged:
            has_logged = True
            log(f"waiting for {format_sites(absent)}, up to {config.deadline_seconds:g} s")
        yield from requests.pause(seconds)


def _has_begun(config: ProtocolConfig) -> Procedure[bool]:
    first = config.opening_round + 1
    headers = yield [requests.Read(MESSAGES, first, site) for site in range(config.sites)]
    decided = yield requests.Numbers(ROUNDS)
    return any(isinstance(header, Header) for header in headers) or max(decided, default=0) >= first
