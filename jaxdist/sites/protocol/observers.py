"""How a site returns to a training that does not wait for it (`wait_for_restart=False`).

It announces that it is away, and catches up. In lockstep it then follows the rounds as an observer, which
sends nothing: first for a period of local steps, which compiles its programs, and then for one round without
steps. It leaves that round at the same time as the others, and only then asks them to wait for it.
"""

from jaxdist.sites.protocol import recovery, requests, slices
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll, read_round
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import AWAY, LEFT, RETIRED, ROUNDS, Procedure


def request_join(config: ProtocolConfig) -> Procedure[None]:
    """Announces that a site is catching up, before the others take its new lock for a reason to wait."""
    numbers = yield requests.Numbers(ROUNDS)
    if max(numbers, default=0) > config.opening_round:
        yield requests.Announce(config.site, AWAY)


def leave(config: ProtocolConfig) -> Procedure[None]:
    """Tells the others not to wait for a loop that has ended early, unless its lock does so."""
    if config.wait_for_restart:
        yield requests.Announce(config.site, LEFT)


def is_away(config: ProtocolConfig) -> Procedure[bool]:
    """Whether a starting site has to catch up on its own. If none is training, all begin together."""
    numbers, announced = yield [requests.Numbers(ROUNDS), requests.Announced()]
    away = {site for site, n in announced.items() if n >= AWAY}
    if config.site not in away:
        return False

    if config.wait_for_restart:
        running = {config.site}
    else:
        running = set((yield from requests.filter_running(range(config.sites))))
    running -= {site for site, n in announced.items() if n == RETIRED}
    if running - away:
        return True

    next_round = max(numbers, default=0) + 1
    yield [requests.Announce(site, next_round) for site in {*running, config.site}]
    return False


def observe_round(
    config: ProtocolConfig, number: int, before: Round, seconds: float
) -> Procedure[Round | None]:
    """Waits for a round, and reads its arrays when the others do; None means that they need this site."""
    shortest_pause, longest_pause = config.pauses
    inbox = Inbox(config, number, before, before.version, lambda line: None)
    participants = set(before.sites) - {config.site}
    began = yield requests.Now()
    checked_at = began - longest_pause
    while True:
        now = yield requests.Now()
        is_check_due = now - checked_at >= longest_pause
        decision = yield poll(number, in_doubt=is_check_due)
        if is_decided(number, decision):
            return (yield from read_round(number))

        if is_check_due:
            announced = yield requests.Announced()
            unable = {site for site, n in announced.items() if n > number}
            participants = set((yield from requests.filter_running(participants - unable)))
            checked_at = now
        if len(participants) < config.min_sites or now - began > seconds:
            return None

        if config.slices:
            yield from _prefetch_slices(number)
        else:
            yield from _prefetch_messages(config, number, inbox, participants)
        yield from requests.pause(2 * shortest_pause)


def _prefetch_slices(number: int) -> Procedure[None]:
    plan = yield slices.read_plan(number, attempt=1)
    if plan:
        parts = yield slices.list_published(number, plan)
        yield requests.FetchSlices(number, 1, plan.version, parts)


def _prefetch_messages(
    config: ProtocolConfig, number: int, inbox: Inbox, participants: set[int]
) -> Procedure[None]:
    missing = sorted(participants - inbox.arrived_sites())
    if not missing:
        return
    yield from inbox.fetch(missing if inbox.arrived_sites() else missing[:1])
    # A robust aggregator could not hold the messages of many sites in memory.
    if participants <= inbox.members() and not config.has_votes:
        yield from recovery.fetch_round(config, number, inbox.propose_record())
