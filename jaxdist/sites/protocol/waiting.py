"""Whom a site waits for before it proposes a round, in lockstep and with a quorum."""

from collections.abc import Mapping

from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.requests import LOCKS, Numbers, Procedure, filter_running

# Sites whose rounds end at the same time never send at quite the same moment. So a quorum waits for the
# others for this fraction of `round_seconds` after the end of the round, unless they missed the previous
# round too.
GRACE = 0.05


class FailureDetector:
    """Looks at the locks of missing sites, though not in a short wait, and not at every poll."""

    def __init__(self, config: ProtocolConfig) -> None:
        self._interval_seconds = config.pauses[1] / 2
        self._dead: set[int] = set()
        self._checked_at: float | None = None

    def find_dead(self, sites: set[int], now: float) -> Procedure[set[int]]:
        """The sites that have been seen without their lock."""
        if self._checked_at is None:
            self._checked_at = now
        if sites and now - self._checked_at >= self._interval_seconds:
            self._checked_at = now
            alive = yield from filter_running(sites)
            self._dead = (self._dead | sites) - set(alive)
        return self._dead


class Waiting:
    """Knows the sites that a round still waits for. A site that is gone is waited for at most once.

    Args:
      number: the number of the round.
      due: when a timed round ends at the latest. A site with long steps sends its update before that, and
        must not end the round for the others. With a delay, a quorum waits until then, which costs nothing.

    Attributes:
      quorum_at: when the quorum was reached; None while there is none.
    """

    def __init__(self, config: ProtocolConfig, number: int, inbox: Inbox, due: float) -> None:
        self.quorum_at: float | None = None
        self._config = config
        self._number = number
        self._inbox = inbox
        self._due = due
        self._regular = inbox.before.members() or config.first_sites()
        self._detector = FailureDetector(config)
        if config.is_lockstep:
            self._regular |= inbox.before.ignored_sites()

    def list_missing(self, announced: Mapping[int, int], now: float) -> Procedure[list[int]]:
        """The sites to wait for, given the rounds that returning sites have announced."""
        config = self._config
        inbox = self._inbox
        # A site that waits for a snapshot cannot send an update for this round.
        unable = {site for site, n in announced.items() if n > self._number}
        if not config.wait_for_restart:
            expected = (
                {*self._regular, *announced, *inbox.members()} - unable - inbox.arrived_sites()
            )
            dead = yield from self._detector.find_dead(expected, now)
            if dead and self._number == config.opening_round + 1:
                # The first round waits for a site that has not been started yet.
                started = yield Numbers(LOCKS)
                dead = dead.intersection(started)
            unable |= dead

        if config.is_lockstep:
            return sorted({*self._regular, *announced} - unable - inbox.arrived_sites())
        if inbox.may_end():
            self.quorum_at = None
            return (
                yield from filter_running({*range(config.sites)} - unable - inbox.arrived_sites())
            )

        members = inbox.members()
        missing = sorted((self._regular | members) - unable - inbox.arrived_sites())
        reachable = members.union(missing)
        if len(members) < min(config.quorum or config.sites, len(reachable)):
            self.quorum_at = None  # It is lost again if a message turns out to be invalid.
            return missing
        if self.quorum_at is None:
            self.quorum_at = now
        return missing if self._has_time_left(now, self.quorum_at) else []

    def _has_time_left(self, now: float, quorum_at: float) -> bool:
        """Whether a round that has its quorum still waits for stragglers."""
        if self._config.delay:
            return now < self._due
        if self._config.round_seconds:
            return now < max(quorum_at, self._due) + GRACE * self._config.round_seconds
        return False
