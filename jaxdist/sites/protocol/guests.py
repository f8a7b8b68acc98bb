"""How a site returns to a training that does not wait for it (`wait_for_restart=False`).

It announces that it is away, and catches up. In lockstep it then follows the rounds as a guest, which sends
nothing: first for a period of local steps, which compiles its programs, and then for one round without
steps. It leaves that round at the same time as the others, and only then asks them to wait for it.
"""

from jaxdist.sites.protocol import recovery, requests, slices
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll
from jaxdist.sites.protocol.records import FORGOTTEN, Round
from jaxdist.sites.protocol.requests import AWAY, LEFT, RETIRED, ROUNDS, Procedure
from jaxdist.sites.protocol.rules import Rules


def knock(rules: Rules) -> Procedure[None]:
    """Runs as soon as a site has its lock, which the others would take for a reason to wait."""
    if max((yield requests.Numbers(ROUNDS)), default=0) > rules.opening_round:
        yield requests.Announce(rules.site, AWAY)


def leave(rules: Rules) -> Procedure[None]:
    """Tells the others not to wait for a loop that has ended early, unless its lock does so."""
    if rules.wait_for_restart:
        yield requests.Announce(rules.site, LEFT)


def is_away(rules: Rules) -> Procedure[bool]:
    """Whether a starting site has to catch up on its own. If none is training, all begin together."""
    numbers, announced = yield [requests.Numbers(ROUNDS), requests.Announced()]
    if rules.site not in (away := {site for site, n in announced.items() if n >= AWAY}):
        return False
    running = (
        {rules.site}
        if rules.wait_for_restart
        else {*(yield from requests.running(range(rules.sites)))}
    )
    running -= {site for site, n in announced.items() if n == RETIRED}
    if running - away:
        return True
    yield [requests.Announce(site, max(numbers, default=0) + 1) for site in {*running, rules.site}]
    return False


def watch(rules: Rules, number: int, before: Round, seconds: float) -> Procedure[Round | None]:
    """Waits for a round, and reads its arrays when the others do; None means that they need this site."""
    inbox, began = (
        Inbox(rules, number, before, before.version, lambda line: None),
        (yield requests.Now()),
    )
    hosts, looked = {*before.sites} - {rules.site}, began - rules.pauses[1]
    while True:
        is_due = (now := (yield requests.Now())) - looked >= rules.pauses[1]
        if is_decided(number, (yield poll(number, in_doubt=is_due))):
            break
        if is_due:
            unable = {site for site, n in (yield requests.Announced()).items() if n > number}
            hosts, looked = {*(yield from requests.running(hosts - unable))}, now
        if len(hosts) < rules.min_sites or now - began > seconds:
            return None
        if rules.slices:
            if plan := (yield slices.read_plan(number, 1)):
                yield requests.FetchSlices(
                    number, 1, plan.version, (yield slices.published(number, plan))
                )
        elif missing := sorted(hosts - inbox.arrived()):
            yield from inbox.fetch(missing if inbox.arrived() else missing[:1])
            # A robust aggregator could not hold the messages of many sites in memory.
            if hosts <= inbox.members() and not rules.has_votes:
                yield from recovery.fetch_round(rules, number, inbox.proposal())
        yield from requests.pause(2 * rules.pauses[0])
    return (yield requests.Read(ROUNDS, number)) or FORGOTTEN
