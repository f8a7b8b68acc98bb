"""A site sends its update, and waits until it or another site has decided the round.

A site that has waited long enough proposes a record, reads and verifies its messages, and then creates the
record unless another site was faster. So an invalid message counts for nobody, and the site that has decided
a round can always take its outer step. With slices, the sites read and verify the messages together.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from jaxdist.sites.protocol import gossip, requests, retirement, slices
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.narration import listed
from jaxdist.sites.protocol.polling import is_decided, poll
from jaxdist.sites.protocol.records import FORGOTTEN, Metadata, Round, names_match
from jaxdist.sites.protocol.requests import (
    AWAY,
    LEFT,
    MESSAGES,
    NEEDS_NO_SNAPSHOT,
    ROUNDS,
    Procedure,
    Summed,
)
from jaxdist.sites.protocol.rules import PATIENCE_SECONDS, Rules, poll_intervals
from jaxdist.sites.protocol.waiting import GRACE, Waiting
from jaxdist.type_aliases import Log

QUIET_SECONDS = 10.0  # After this time the user is told which sites are missing.
# An object store answers only hundreds of requests a second, so in lockstep only so many sites are polled.
POLLED = 4
MAX_REWRITES = 5


class NeedsDevices(Exception):
    """A meeting cannot continue in the background."""


class Meeting:
    """One site's side of one round.

    Args:
      stamp: the metadata of the message, which has been encoded.
      in_background: whether the site trains meanwhile, so that messages are only fetched, and not summed.

    Attributes:
      earlier_sketch: that of the record, if this site creates it.
      written_bytes: the size of the message; 0 if none was needed, or one from before a restart is used.
      reused_bytes: the size of such a message from before a restart.
      writing_seconds: how long the writing took.
      began: when the wait began.
      open_at: the latest time at which the round was seen undecided; -inf if it never was.
      summed: the sum of the decided round, if this site has proposed the same.
    """

    def __init__(
        self, rules: Rules, number: int, stamp: Metadata, log: Log, in_background: bool = False
    ) -> None:
        self.earlier_sketch: Sequence[Any] = ()
        self._in_background, self._attempt = in_background, 1
        self.written_bytes, self.writing_seconds = 0, 0.0
        self.reused_bytes = 0
        self.began, self.open_at = 0.0, -math.inf
        self.summed: Summed | None = None
        self._rules, self._number, self._stamp, self._log = rules, number, stamp, log
        self._is_verified = self._has_stored = False
        self._lines: set[str] = set()

    def attend(self, due: float) -> Procedure[Round]:
        """Returns the record of the round, or `FORGOTTEN` if this site has lost touch; see `Waiting`."""
        rules, number = self._rules, self._number
        others = [] if rules.slices else gossip.senders(rules, number)[:2]
        self.began = yield requests.Now()
        before, record, mine, *theirs = yield [
            requests.Read(ROUNDS, number - 1),
            requests.Read(ROUNDS, number),
            *(requests.Read(MESSAGES, number, site) for site in (rules.site, *others)),
        ]
        before, version = before or FORGOTTEN, self._stamp.version
        if not names_match(record.before if record else before.version, version):
            self._log("this site has a different model from the others")
            return FORGOTTEN
        is_stored = isinstance(mine, Metadata) and names_match(mine.version, version)
        if is_stored and not (yield requests.ReadBack(number)):
            self._stamp, self._is_verified = mine, True  # It may have counted already.
            self.reused_bytes = mine.size_bytes
        elif record is None or self._may_count(record):
            ready = [
                x for x, head in zip(others, theirs, strict=True) if isinstance(head, Metadata)
            ]
            yield from self._send(ready[0] if ready else None)
        self.began = yield requests.Now()
        counted = before.counted
        if rules.fragments > 1 and not rules.is_lockstep:
            counted = ((yield requests.Read(ROUNDS, number - rules.fragments)) or FORGOTTEN).counted
        inbox = Inbox(rules, number, before, version, self._log, counted)
        if record and record.attempt and rules.has_feedback and rules.repeats_steps:
            # A site that repeats a round needs the residual of its slices again.
            yield from slices.Averaging(rules, number, record, self._say).reduce_mine(inbox)
        record = record or (yield from self._wait(inbox, Waiting(rules, number, inbox, due)))
        for place in record.ignored:
            inbox.name(place, f"site {record.by} found it invalid, or of another model")
        return record

    def _may_count(self, record: Round) -> bool:
        """Whether a message is still of use after its round: it is late, or replaces a damaged one."""
        if self._rules.is_lockstep:
            return self._rules.site in record.sites and self._rules.repeats_steps
        return not record.counted or record.counted[self._rules.site] < self._number

    def _send(self, other: int | None) -> Procedure[None]:
        began = yield requests.Now()
        self._stamp = yield requests.Send(self._number, self._stamp, other)
        self.written_bytes, self._is_verified = self._stamp.size_bytes, False
        self.writing_seconds = (yield requests.Now()) - began

    def _verify(self, inbox: Inbox) -> Procedure[None]:
        """Checks this site's stored message, and writes it again until it is intact."""
        for _ in range(MAX_REWRITES):
            fault = "" if self._is_verified else (yield requests.ReadBack(self._number))
            if not fault:
                self._is_verified = True
                return
            self._log(f"this site writes its message again: {fault}")
            yield from self._send(None)
            yield from inbox.add((self._rules.site, self._number), self._stamp)
        raise requests.Interrupted(
            f"the message of this site was damaged {MAX_REWRITES} times in {self._rules.folder}: repair "
            "that disk or server, and resume"
        )

    def _wait(self, inbox: Inbox, waiting: Waiting) -> Procedure[Round]:
        rules, number = self._rules, self._number
        longest = max(GRACE / 2 * (rules.round_seconds or math.inf), 0.02)
        pauses = poll_intervals(rules.pauses[0], min(rules.pauses[1], longest))
        missing: list[int] = []
        if not rules.is_lockstep:  # Earlier messages of this site may not have counted yet.
            yield from inbox.fetch([rules.site])
            if rules.site not in inbox.arrived():
                yield from self._verify(inbox)
        yield from inbox.add((rules.site, number), self._stamp)
        # One kind of site cannot store a snapshot for one that it needs, and another cannot repeat its
        # steps. So their messages must be readable.
        if (rules.min_sites > 1 and not rules.keeps_outer) or (
            rules.has_budget and not rules.slices
        ):
            yield from self._verify(inbox)
        while True:
            now = yield requests.Now()
            is_overdue = now - self.began >= rules.deadline_seconds
            is_long = now - self.began >= QUIET_SECONDS and not self._lines
            few = missing[:POLLED] if rules.is_lockstep and not (is_overdue or is_long) else []
            yield from inbox.fetch(few)
            if {*few} <= inbox.arrived():
                yield from inbox.fetch(range(rules.sites))
            plans = [slices.read_plan(number, self._attempt)] if rules.slices else []
            is_late = is_overdue or now - self.began >= rules.pauses[1]
            decision = poll(number, in_doubt=is_late or inbox.before is FORGOTTEN)
            decision, announced, *plans = yield [decision, requests.Announced(), *plans]
            if is_decided(number, decision):
                return (yield requests.Read(ROUNDS, number)) or FORGOTTEN
            self.open_at, missing = now, (yield from waiting.missing(announced, now))
            if any(plans):
                if record := (yield from self._follow(inbox, plans[0])):
                    return record
            elif missing and not is_overdue:
                if is_long and waiting.quorum_at is None:
                    self._say(f"waiting for {listed(missing)}, up to {rules.deadline_seconds:g} s")
            elif len(inbox.members()) < rules.min_sites:
                yield from self._verify(inbox)
                yield from self._wait_for_minimum(inbox, announced, now - self.began)
            else:
                if not rules.slices:
                    # This site sums its own copy from memory. If the stored one were damaged, the model
                    # would be lost with this site.
                    yield from self._verify(inbox)
                if record := (yield from self._propose(inbox)):
                    return record
            yield from requests.pause(next(pauses))

    def _wait_for_minimum(
        self, inbox: Inbox, announced: Mapping[int, int], waited: float
    ) -> Procedure[None]:
        """Helps the missing sites to return, or gives up."""
        rules, number, members = self._rules, self._number, inbox.members()
        if reason := retirement.too_few(
            rules, {k: n for k, n in announced.items() if k not in members}
        ):
            raise requests.Interrupted(reason)
        absent = {*range(rules.sites)} - members
        unable = {site for site, n in announced.items() if number < n not in NEEDS_NO_SNAPSHOT} - {
            rules.site
        }
        if unable and rules.keeps_outer and not self._has_stored:
            if self._in_background:
                raise NeedsDevices
            first = (x for x, n in inbox.counting if n == number and x < rules.site)
            if not (yield from requests.running({*first} - unable)):
                self._has_stored = True
                yield requests.StoreSnapshot(
                    number - 1,
                    self._stamp.version,
                    [*range(rules.snapshot_parts)],
                    has_schedules=False,
                )
        need = f"a round needs a quorum of min_sites={rules.min_sites}"
        departed = [site for site in absent if announced.get(site) == LEFT]
        if departed:
            self._say(f"{listed(departed)} left before the end, and {need}")
        if waited >= rules.deadline_seconds:
            coming = yield from requests.running(absent)
            if len(members) + len(coming) < rules.min_sites or waited >= PATIENCE_SECONDS:
                raise requests.Interrupted(
                    f"{need}, and {listed(absent)} did not come within {waited:.0f} s: start the missing "
                    "sites, and then this one again; if they are gone for good, write a smaller min_sites"
                )
        if waited >= min(QUIET_SECONDS, rules.deadline_seconds):
            self._say(f"waiting for {listed(absent)}, because {need}")

    def _propose(self, inbox: Inbox) -> Procedure[Round | None]:
        """Returns the decided record, or None if a message has turned out to be invalid."""
        rules, number = self._rules, self._number
        proposal = inbox.proposal()._replace(version=(yield requests.NewName()))
        if proposal.is_void:
            return (yield from self._decide(proposal, Summed()))
        if rules.slices:
            plan = yield from slices.agree(number, proposal._replace(attempt=self._attempt))
            return plan and (yield from self._follow(inbox, plan))
        updates = gossip.updates_for(rules, number, proposal)
        summed = yield (
            requests.Fetch(number, updates)
            if self._in_background
            else requests.Sum(number, updates, proposal.step)
        )
        if not (yield from inbox.accepts(updates, summed)):
            return None
        return (yield from self._decide(proposal, summed))

    def _follow(self, inbox: Inbox, plan: Round) -> Procedure[Round | None]:
        """Returns the decided record, or None if the plan has been given up."""
        self._attempt, number = plan.attempt + 1, self._number
        if not names_match(plan.before, self._stamp.version):
            return None
        work = slices.Averaging(self._rules, number, plan, self._say)
        if not (yield from work.run(inbox, self.writing_seconds)):
            return (yield requests.Read(ROUNDS, number))
        summed = Summed() if self._in_background else (yield requests.Sum(number, (), plan.step))
        return (yield from self._decide(plan, summed))

    def _decide(self, proposal: Round, summed: Summed) -> Procedure[Round]:
        rules, number = self._rules, self._number
        records = requests.Read(ROUNDS, number), requests.Read(ROUNDS, number - 1)
        decision, before, announced = yield [*records, requests.Announced()]
        # Records are removed oldest first, and a site that is missing here may be far ahead.
        if decision is None and (before is None or len(proposal.sites) < rules.sites):
            decision = yield poll(number, in_doubt=True)
        record = proposal._replace(
            by=rules.site,
            absent=sorted(
                {site for site, n in announced.items() if n not in NEEDS_NO_SNAPSHOT}
                - {*proposal.sites}
            ),
            sketch=() if rules.is_gossip(number, proposal) else summed.sketch,
            earlier_sketch=self.earlier_sketch,
        )
        is_open = not is_decided(number, decision)
        is_mine = is_open and (yield requests.Create(ROUNDS, number, record))
        if not is_mine:
            record = (yield requests.Read(ROUNDS, number)) or FORGOTTEN
            # A write whose answer was lost is repeated, and then finds its own file.
            is_mine = (record.by, record.version) == (rules.site, proposal.version)
        if is_mine:
            self.open_at = yield requests.Now()
            yield [
                requests.Announce(site, AWAY if n > AWAY else None)
                for site, n in announced.items()
                if not number < n <= AWAY
            ]
        is_same = (record.deliveries, record.attempt) == (proposal.deliveries, proposal.attempt)
        if is_same and not self._in_background:
            self.summed = summed
        return record

    def _say(self, line: str) -> None:
        if line not in self._lines:
            self._lines.add(line)
            self._log(line)
