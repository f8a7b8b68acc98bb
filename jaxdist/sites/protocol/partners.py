"""A private site that cannot take a round alone waits for a partner before it spends anything."""

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.records import Header
from jaxdist.sites.protocol.requests import DECLARATIONS, MESSAGES, ROUNDS, Procedure
from jaxdist.type_aliases import Log

# A site without privacy, or of release 0.5, declares nothing, and its first update may take long. It counts
# as registered once it has run for this long, because a rejected site ends.
REGISTRATION_SECONDS = 60.0


def await_partner(config: ProtocolConfig, log: Log) -> Procedure[None]:
    """Returns when another site has registered and is running, or the first round has begun."""
    others = [site for site in range(config.sites) if site != config.site]
    began = yield requests.Now()
    alone_at = began
    for attempt, seconds in enumerate(poll_intervals(*config.pauses)):
        running = set((yield from requests.filter_running(others)))
        declared = yield requests.Numbers(DECLARATIONS)
        if running.intersection(declared) or (yield from _has_begun(config)):
            return

        now = yield requests.Now()
        if not running:
            alone_at = now
        if now - alone_at >= REGISTRATION_SECONDS:
            return
        if not running and now - began >= config.deadline_seconds:
            raise requests.Interrupted(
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


def _has_begun(config: ProtocolConfig) -> Procedure[bool]:
    first = config.opening_round + 1
    headers = yield [requests.Read(MESSAGES, first, site) for site in range(config.sites)]
    decided = yield requests.Numbers(ROUNDS)
    return any(isinstance(header, Header) for header in headers) or max(decided, default=0) >= first
