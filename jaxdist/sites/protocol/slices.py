"""The route "exchange": each site averages one slice of all messages, and all read the published slices.

The sites first agree on a plan, which is a proposed record. A slice is created only if it is absent, so all
get the same one even if two sites compute it. A site that has read all slices, its own too, makes the plan
the record of the round. One that finds an invalid message or slice proposes the next plan instead.
"""

from jaxdist.sites.protocol import gossip, requests
from jaxdist.sites.protocol.config import ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import PLANS, SLICES, Procedure
from jaxdist.sites.protocol.waiting import FailureDetector
from jaxdist.type_aliases import Log


def read_plan(number: int, attempt: int) -> requests.Read:
    """The request for a plan of a round."""
    return requests.Read(f"{SLICES}/{number}/{PLANS}", attempt)


def list_published(number: int, plan: Round) -> requests.Numbers:
    """The request for the numbers of the slices that a plan has so far."""
    return requests.Numbers(f"{SLICES}/{number}", plan.attempt)


def agree_on_plan(number: int, proposal: Round) -> Procedure[Round | None]:
    """The plan of the first site that has proposed one; None if it has been removed since."""
    read = read_plan(number, proposal.attempt)
    if (yield requests.Create(read.folder, read.number, proposal)):
        return proposal
    return (yield read)


class Averaging:
    """One site's work on one plan."""

    def __init__(self, config: ProtocolConfig, number: int, plan: Round, log: Log) -> None:
        self._config = config
        self._number = number
        self._plan = plan
        self._log = log
        self._plan_id = number, plan.attempt, plan.version
        self._updates = gossip.select_updates(config, number, plan)

    def run(self, inbox: Inbox, writing_seconds: float) -> Procedure[bool]:
        """Returns whether all slices are in memory; if not, the round is decided, or needs another plan."""
        config = self._config
        number = self._number
        began = yield requests.Now()
        if not (yield from self.reduce_own_slices(inbox)):
            return False
        reduced_at = yield requests.Now()
        patience = 2 * max(reduced_at - began + writing_seconds, config.pauses[1])

        missing = set(range(config.slices))
        detector = FailureDetector(config)
        dead: set[int] = set()
        pauses = poll_intervals(*config.pauses)
        while missing:
            now = yield requests.Now()
            stored, decision, next_plan = yield [
                list_published(number, self._plan),
                poll(number, in_doubt=now - reduced_at >= config.pauses[1]),
                read_plan(number, self._plan.attempt + 1),
            ]
            new_parts = missing.intersection(stored)
            if new_parts:
                fetched = yield requests.FetchSlices(*self._plan_id, sorted(new_parts))
                if fetched.fault:
                    self._log(f"the slices are averaged again: {fetched.fault}")
                    return False
                missing -= new_parts
                continue
            if next_plan or is_decided(number, decision):
                self._learn_from(next_plan or self._plan, inbox)
                return False

            now = yield requests.Now()
            owners = {self._list_owners(part, dead)[0] for part in missing}
            dead = yield from detector.find_dead(owners, now)
            # Twice as many sites help after each wait, in case the next ones are late too.
            helpers = 2 ** min(int((now - reduced_at) / patience), 20)
            late_parts = {part for part in missing if self._find_own_rank(part, dead) < helpers}
            if late_parts and not (yield from self._take_over(inbox, min(late_parts))):
                return False
            yield from requests.pause(0.0 if late_parts else next(pauses))
        return True

    def reduce_own_slices(self, inbox: Inbox) -> Procedure[bool]:
        """Averages the slices that this site owns, and returns whether all messages were valid."""
        parts = {
            part for part in range(self._config.slices) if self._find_own_rank(part, set()) == 0
        }
        return (yield from self._reduce(inbox, parts))

    def _take_over(self, inbox: Inbox, part: int) -> Procedure[bool]:
        owner = self._list_owners(part, set())[0]
        self._log(f"this site takes over a slice of site {owner}, which is late")
        return (yield from self._reduce(inbox, {part}))

    def _list_owners(self, part: int, dead: set[int]) -> list[int]:
        """The owner of a slice, and then the sites that take it over, in order."""
        sites = self._plan.sites
        first = part % max(len(sites), 1)
        rotated = sites[first:] + sites[:first]
        return [site for site in rotated if site not in dead] + [self._config.site]

    def _find_own_rank(self, part: int, dead: set[int]) -> int:
        return self._list_owners(part, dead).index(self._config.site)

    def _reduce(self, inbox: Inbox, parts: set[int]) -> Procedure[bool]:
        for part in sorted(parts):
            summed = yield requests.ReduceSlice(*self._plan_id, part, self._updates)
            if not (yield from inbox.accepts(self._updates, summed)):
                return False
        return True

    def _learn_from(self, next_plan: Round, inbox: Inbox) -> None:
        """A message may be invalid in one slice only, and must not return in a third plan."""
        for update in self._updates:
            header = inbox.counting.get(update.message_id)
            if update.message_id in next_plan.ignored and header and header.token == update.token:
                inbox.reject(update.message_id, f"site {next_plan.by} found it invalid")
