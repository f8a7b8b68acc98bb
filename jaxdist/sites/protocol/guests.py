"""How a site returns to a training that does not wait for it (`wait_for_restart=False`).

It announces that it is away, and catches up. In lockstep it then follows the rounds as an observer, which
sends nothing: first for a period of local steps, which compiles its programs, and then for one round without
steps. It leaves that round at the same time as the others, and only then asks them to wait for it.
"""

from jaxdist.sites.protocol import recovery, requests, slices
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll, read_round
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import AWAY, LEFT, RETIRED, ROUNDS, Procedure
from jaxdist.sites.protocol.rules import Rules


def knock(rules: Rules) -> Procedure[None]:
    """Announces that a site is catching up, before the others take its new lock for a reason to wait."""
    numbers = yield requests.Numbers(ROUNDS)
    if max(numbers, default=0) > rules.opening_round:
        yield requests.Announce(rules.site, AWAY)


def leave(rules: Rules) -> Procedure[None]:
    """Tells the others not to wait for a loop that has ended early, unless its lock does so."""
    if rules.wait_for_restart:
        yield requests.Announce(rules.site, LEFT)


def is_away(rules: Rules) -> Procedure[bool]:
    """Whether a starting site has to catch up on its own. If none is training, all begin together."""
    numbers, announced = yield [requests.Numbers(ROUNDS), requests.Announced()]
    away = {site for site, n in announced.items() if n >= AWAY}
    if rules.site not in away:
        return False

    if rules.wait_for_restart:
        running = {rules.site}
    else:
        running = set((yield from requests.running(range(rules.sites))))
    running -= {site for site, n in announced.items() if n == RETIRED}
    if running - away:
        return True

    next_round = max(numbers, default=0) + 1
    yield [requests.Announce(site, next_round) for site in {*running, rules.site}]
    return False


def watch(rules: Rules, number: int, before: Round, seconds: float) -> Procedure[Round | None]:
    """Waits for a round, and reads its arrays when the others do; None means that they need this site."""
    shortest_pause, longest_pause = rules.pauses
    inbox = Inbox(rules, number, before, before.version, lambda line: None)
    participants = set(before.sites) - {rules.site}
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
            participants = set((yield from requests.running(participants - unable)))
            checked_at = now
        if len(participants) < rules.min_sites or now - began > seconds:
            return None

        if rules.slices:
            yield from _prefetch_slices(number)
        else:
            yield from _prefetch_messages(rules, number, inbox, participants)
        yield from requests.pause(2 * shortest_pause)


def _prefetch_slices(number: int) -> Procedure[None]:
    plan = yield slices.read_plan(number, attempt=1)
    if plan:
        parts = yield slices.published(number, plan)
        yield requests.FetchSlices(number, 1, plan.version, parts)


def _prefetch_messages(
    rules: Rules, number: int, inbox: Inbox, participants: set[int]
) -> Procedure[None]:
    missing = sorted(participants - inbox.arrived())
    if not missing:
        return
    yield from inbox.fetch(missing if inbox.arrived() else missing[:1])
    # A robust aggregator could not hold the messages of many sites in memory.
    if participants <= inbox.members() and not rules.has_votes:
        yield from recovery.fetch_round(rules, number, inbox.proposal())
