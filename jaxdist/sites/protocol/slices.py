"""The route "exchange": each site averages one slice of all messages, and all read the published slices.

The sites first agree on a plan, which is a proposed record. A slice is created only if it is absent, so all
get the same one even if two sites compute it. A site that has read all slices, its own too, makes the plan
the record of the round. One that finds an invalid message or slice proposes the next plan instead.
"""

from jaxdist.sites.protocol import gossip, requests
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import PLANS, SLICES, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals
from jaxdist.sites.protocol.waiting import Deaths
from jaxdist.type_aliases import Log


def read_plan(number: int, attempt: int) -> requests.Read:
    """The request for a plan of a round."""
    return requests.Read(f"{SLICES}/{number}/{PLANS}", attempt)


def published(number: int, plan: Round) -> requests.Numbers:
    """The request for the numbers of the slices that a plan has so far."""
    return requests.Numbers(f"{SLICES}/{number}", plan.attempt)


def agree(number: int, proposal: Round) -> Procedure[Round | None]:
    """The plan of the first site that has proposed one; None if it has been removed since."""
    read = read_plan(number, proposal.attempt)
    return proposal if (yield requests.Create(read.folder, read.number, proposal)) else (yield read)


class Averaging:
    """One site's work on one plan."""

    def __init__(self, rules: Rules, number: int, plan: Round, log: Log) -> None:
        self._rules, self._number, self._plan, self._log = rules, number, plan, log
        self._name = number, plan.attempt, plan.version
        self._updates = gossip.updates_for(rules, number, plan)

    def run(self, inbox: Inbox, writing_seconds: float) -> Procedure[bool]:
        """Returns whether all slices are in memory; if not, the round is decided, or needs another plan."""
        rules, number, plan = self._rules, self._number, self._plan
        missing, deaths, dead = {*range(rules.slices)}, Deaths(rules), set[int]()
        began = yield requests.Now()
        if not (yield from self.reduce_mine(inbox)):
            return False
        done, pauses = (yield requests.Now()), poll_intervals(*rules.pauses)
        patience = max(2 * (done - began + writing_seconds), 2 * rules.pauses[1])
        while True:
            stored, decided, later = yield [
                published(number, plan),
                poll(number, in_doubt=(yield requests.Now()) - done >= rules.pauses[1]),
                read_plan(number, plan.attempt + 1),
            ]
            if new := sorted(missing.intersection(stored)):
                if fault := (yield requests.FetchSlices(*self._name, new)).fault:
                    self._log(f"the slices are averaged again: {fault}")
                    return False
                if not (missing := missing.difference(new)):
                    return True
                continue
            if later or is_decided(number, decided):
                self._learn_from(later or plan, inbox)
                return False
            now = yield requests.Now()
            dead = yield from deaths.among({self._line(x, dead)[0] for x in missing}, now)
            # Twice as many sites help after each wait, in case the next ones are late too.
            helpers = 2 ** min(int((now - done) / patience), 20)
            if late := {x for x in missing if self._rank(x, dead) < helpers}:
                self._log(
                    f"this site takes over a slice of site {self._line(min(late), set())[0]}, which is late"
                )
                if not (yield from self._reduce(inbox, {min(late)})):
                    return False
            yield from requests.pause(0.0 if late else next(pauses))

    def reduce_mine(self, inbox: Inbox) -> Procedure[bool]:
        """Averages the slices that this site owns, and returns whether all messages were valid."""
        return self._reduce(
            inbox, {x for x in range(self._rules.slices) if not self._rank(x, set())}
        )

    def _line(self, part: int, dead: set[int]) -> list[int]:
        """The owner of a slice, and then the sites that take it over, in order."""
        sites = self._plan.sites
        first = part % max(len(sites), 1)
        return [*(x for x in (*sites[first:], *sites[:first]) if x not in dead), self._rules.site]

    def _rank(self, part: int, dead: set[int]) -> int:
        return self._line(part, dead).index(self._rules.site)

    def _reduce(self, inbox: Inbox, parts: set[int]) -> Procedure[bool]:
        for part in sorted(parts):
            summed = yield requests.ReduceSlice(*self._name, part, self._updates)
            if not (yield from inbox.accepts(self._updates, summed)):
                return False
        return True

    def _learn_from(self, later: Round, inbox: Inbox) -> None:
        """A message may be invalid in one slice only, and must not return in a third plan."""
        for update in self._updates:
            stamp = inbox.counting.get(place := (update.site, update.number))
            if place in later.ignored and stamp and stamp.token == update.token:
                inbox.reject(place, f"site {later.by} found it invalid")
