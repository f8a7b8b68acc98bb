"""A site sends its update, and waits until it or another site has decided the round.

A site that has waited long enough proposes a record, reads and verifies its messages, and then creates the
record unless another site was faster. So an invalid message counts for nobody, and the site that has decided
a round can always take its outer step. With slices, the sites read and verify the messages together.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jaxdist.sites.protocol import gossip, requests, retirement, slices
from jaxdist.sites.protocol.config import PATIENCE_SECONDS, ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.inbox import Inbox
from jaxdist.sites.protocol.polling import is_decided, poll, read_round
from jaxdist.sites.protocol.records import FORGOTTEN, Header, Round, names_match
from jaxdist.sites.protocol.requests import (
    AWAY,
    LEFT,
    MESSAGES,
    NEEDS_NO_SNAPSHOT,
    ROUNDS,
    Procedure,
    Summed,
)
from jaxdist.sites.protocol.round_logger import format_sites
from jaxdist.sites.protocol.waiting import GRACE, Waiting
from jaxdist.type_aliases import Log

QUIET_SECONDS = 10.0  # After this time the user is told which sites are missing.
# An object store answers only hundreds of requests a second, so in lockstep only so many sites are polled.
MAX_POLLED_SITES = 4
MAX_REWRITES = 5


class NeedsDevices(Exception):
    """A round cannot continue in the background."""


class OpenRound:
    """One site's side of one round.

    Args:
      header: the header of the message, which has been encoded.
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
        self,
        config: ProtocolConfig,
        number: int,
        header: Header,
        log: Log,
        in_background: bool = False,
    ) -> None:
        self.earlier_sketch: Sequence[Any] = ()
        self.written_bytes = 0
        self.reused_bytes = 0
        self.writing_seconds = 0.0
        self.began = 0.0
        self.open_at = -math.inf
        self.summed: Summed | None = None

        self._config = config
        self._number = number
        self._header = header
        self._log = log
        self._in_background = in_background
        self._attempt = 1
        self._is_verified = False
        self._has_stored_snapshot = False
        self._logged: set[str] = set()

    def run(self, due: float) -> Procedure[Round]:
        """Returns the record of the round, or `FORGOTTEN` if this site has lost touch; see `Waiting`."""
        config = self._config
        number = self._number
        version = self._header.version
        peers = [] if config.slices else gossip.list_senders(config, number)[:2]
        self.began = yield requests.Now()
        before, record, own_header, *peer_headers = yield [
            requests.Read(ROUNDS, number - 1),
            requests.Read(ROUNDS, number),
            *(requests.Read(MESSAGES, number, site) for site in (config.site, *peers)),
        ]
        before = before or FORGOTTEN
        common_version = record.before if record else before.version
        if not names_match(common_version, version):
            self._log("this site has a different model from the others")
            return FORGOTTEN

        is_reused = yield from self._reuse_stored_message(own_header)
        if not is_reused and (record is None or self._may_count(record)):
            by_peer = zip(peers, peer_headers, strict=True)
            ready_peers = (peer for peer, header in by_peer if isinstance(header, Header))
            yield from self._send(other=next(ready_peers, None))

        self.began = yield requests.Now()
        inbox = yield from self._open_inbox(before, version)
        if record is None:
            record = yield from self._wait(inbox, Waiting(config, number, inbox, due))
        elif record.attempt and config.has_feedback and config.repeats_steps:
            # A site that repeats a round needs the residual of its slices again.
            yield from slices.Averaging(config, number, record, self._log_once).reduce_own_slices(
                inbox
            )

        for message_id in record.ignored:
            inbox.log_ignored(message_id, f"site {record.by} found it invalid, or of another model")
        return record

    def _reuse_stored_message(self, header: Header | str | None) -> Procedure[bool]:
        """Keeps an intact message from before a restart, because it may have counted already."""
        if not (isinstance(header, Header) and names_match(header.version, self._header.version)):
            return False
        fault = yield requests.ReadBack(self._number)
        if fault:
            return False

        self._header = header
        self._is_verified = True
        self.reused_bytes = header.size_bytes
        return True

    def _open_inbox(self, before: Round, version: str) -> Procedure[Inbox]:
        config = self._config
        previous_turn = before
        if config.fragments > 1 and not config.is_lockstep:
            previous_turn = yield from read_round(self._number - config.fragments)
        return Inbox(config, self._number, before, version, self._log, previous_turn.counted)

    def _may_count(self, record: Round) -> bool:
        """Whether a message is still of use after its round: it is late, or replaces a damaged one."""
        if self._config.is_lockstep:
            return self._config.site in record.sites and self._config.repeats_steps
        return not record.counted or record.counted[self._config.site] < self._number

    def _send(self, other: int | None) -> Procedure[None]:
        began = yield requests.Now()
        self._header = yield requests.Send(self._number, self._header, other)
        self._is_verified = False
        self.written_bytes = self._header.size_bytes
        self.writing_seconds = (yield requests.Now()) - began

    def _verify(self, inbox: Inbox) -> Procedure[None]:
        """Checks this site's stored message, and writes it again until it is intact."""
        if self._is_verified:
            return
        for _ in range(MAX_REWRITES):
            fault = yield requests.ReadBack(self._number)
            if not fault:
                self._is_verified = True
                return
            self._log(f"this site writes its message again: {fault}")
            yield from self._send(None)
            yield from inbox.add((self._config.site, self._number), self._header)
        raise requests.Interrupted(
            f"the message of this site was damaged {MAX_REWRITES} times in {self._config.folder}: repair "
            "that disk or server, and resume"
        )

    def _add_own_messages(self, inbox: Inbox) -> Procedure[None]:
        config = self._config
        if not config.is_lockstep:  # Earlier messages of this site may not have counted yet.
            yield from inbox.fetch([config.site])
            if config.site not in inbox.arrived_sites():
                yield from self._verify(inbox)
        yield from inbox.add((config.site, self._number), self._header)

        # These sites could not make up for an unreadable message later.
        cannot_store_snapshot = config.min_sites > 1 and not config.keeps_outer
        cannot_repeat_steps = config.has_budget and not config.slices
        if cannot_store_snapshot or cannot_repeat_steps:
            yield from self._verify(inbox)

    def _wait(self, inbox: Inbox, waiting: Waiting) -> Procedure[Round]:
        """Polls the folder until another site has decided the round, or this one can."""
        config = self._config
        yield from self._add_own_messages(inbox)

        pauses = _choose_poll_intervals(config)
        missing: list[int] = []
        while True:
            now = yield requests.Now()
            waited = now - self.began
            is_overdue = waited >= config.deadline_seconds
            is_log_due = waited >= QUIET_SECONDS and not self._logged
            yield from self._poll_messages(inbox, missing, needs_all=is_overdue or is_log_due)

            in_doubt = is_overdue or waited >= config.pauses[1] or inbox.before is FORGOTTEN
            has_record, announced, plan = yield from self._poll_decision(in_doubt=in_doubt)
            if has_record:
                return (yield from read_round(self._number))
            missing = yield from waiting.list_missing(announced, now)
            inbox.min_sites = retirement.count_needed_sites(config, self._number, announced)
            self.open_at = now

            record = None
            if plan:
                record = yield from self._follow_plan(inbox, plan)
            elif missing and not is_overdue:
                if is_log_due and waiting.quorum_at is None:
                    self._log_waiting(missing, announced)
            elif len(inbox.members()) < inbox.min_sites:
                yield from self._verify(inbox)
                yield from self._wait_for_minimum(inbox, announced, waited)
            else:
                record = yield from self._propose(inbox)
            if record:
                return record
            yield from requests.pause(next(pauses))

    def _log_waiting(self, missing: list[int], announced: Mapping[int, int]) -> None:
        message = f"waiting for {format_sites(missing)}, up to {self._config.deadline_seconds:g} s"
        retired = [site for site, number in announced.items() if number == requests.RETIRED]
        if retired:
            message += f"; the privacy budget of {format_sites(retired)} is spent"
        self._log_once(message)

    def _poll_messages(
        self, inbox: Inbox, missing: list[int], *, needs_all: bool
    ) -> Procedure[None]:
        """In lockstep, the other sites do not matter while one of the first few is still missing."""
        if self._config.is_lockstep and not needs_all:
            first_few = missing[:MAX_POLLED_SITES]
            yield from inbox.fetch(first_few)
            if not inbox.arrived_sites().issuperset(first_few):
                return
        yield from inbox.fetch(range(self._config.sites))

    def _poll_decision(
        self, *, in_doubt: bool
    ) -> Procedure[tuple[bool, dict[int, int], Round | None]]:
        """Whether the round is decided, what returning sites have announced, and the plan of the slices."""
        queries = [poll(self._number, in_doubt=in_doubt), requests.Announced()]
        if self._config.slices:
            queries.append(slices.read_plan(self._number, self._attempt))
        decision, announced, *plans = yield queries
        plan = plans[0] if plans else None
        return is_decided(self._number, decision), announced, plan

    def _wait_for_minimum(
        self, inbox: Inbox, announced: Mapping[int, int], waited: float
    ) -> Procedure[None]:
        """Helps the missing sites to return, or gives up."""
        config = self._config
        members = inbox.members()
        announced_by_absent = {site: n for site, n in announced.items() if site not in members}
        reason = retirement.explain_too_few_sites(config, self._number, announced_by_absent)
        if reason:
            raise requests.Interrupted(reason)
        yield from self._store_snapshot_if_awaited(inbox, announced)

        absent = set(range(config.sites)) - members
        need = f"a round needs a quorum of min_sites={config.min_sites}"
        departed = [site for site in absent if announced.get(site) == LEFT]
        if departed:
            self._log_once(f"{format_sites(departed)} left before the end, and {need}")
        if waited >= config.deadline_seconds:
            running = yield from requests.filter_running(absent)
            if len(members) + len(running) < inbox.min_sites or waited >= PATIENCE_SECONDS:
                raise requests.WaitedInVain(
                    f"{need}, and {format_sites(absent)} did not come within {waited:.0f} s: start the "
                    "missing sites, and then this one again; if they are gone for good, write a smaller "
                    "min_sites"
                )
        if waited >= min(QUIET_SECONDS, config.deadline_seconds):
            self._log_once(f"waiting for {format_sites(absent)}, because {need}")

    def _store_snapshot_if_awaited(
        self, inbox: Inbox, announced: Mapping[int, int]
    ) -> Procedure[None]:
        """The running site with the lowest number stores the outer state for those that wait for it."""
        config = self._config
        number = self._number
        unable = {
            site for site, n in announced.items() if n > number and n not in NEEDS_NO_SNAPSHOT
        }
        unable.discard(config.site)
        if not unable or not config.keeps_outer or self._has_stored_snapshot:
            return
        if self._in_background:
            raise NeedsDevices

        lower_sites = {site for site, n in inbox.counting if n == number and site < config.site}
        if not (yield from requests.filter_running(lower_sites - unable)):
            self._has_stored_snapshot = True
            parts = list(range(config.snapshot_parts))
            yield requests.StoreSnapshot(
                number - 1, self._header.version, parts, has_schedules=False
            )

    def _propose(self, inbox: Inbox) -> Procedure[Round | None]:
        """Returns the decided record, or None if a message has turned out to be invalid."""
        config = self._config
        number = self._number
        if not config.slices:
            # This site sums its own copy from memory. If the stored one were damaged, the model would be
            # lost with this site.
            yield from self._verify(inbox)

        proposal = inbox.propose_record()._replace(version=(yield requests.NewName()))
        if proposal.is_void:
            return (yield from self._decide(proposal, Summed()))
        if config.slices:
            plan = yield from slices.agree_on_plan(number, proposal._replace(attempt=self._attempt))
            if plan is None:
                return None
            return (yield from self._follow_plan(inbox, plan))

        updates = gossip.select_updates(config, number, proposal)
        if self._in_background:
            summed = yield requests.Fetch(number, updates)
        else:
            summed = yield requests.Sum(number, updates, proposal.step)
        if not (yield from inbox.accepts(updates, summed)):
            return None
        return (yield from self._decide(proposal, summed))

    def _follow_plan(self, inbox: Inbox, plan: Round) -> Procedure[Round | None]:
        """Returns the decided record, or None if the plan has been given up."""
        number = self._number
        self._attempt = plan.attempt + 1
        if not names_match(plan.before, self._header.version):
            return None

        averaging = slices.Averaging(self._config, number, plan, self._log_once)
        if not (yield from averaging.run(inbox, self.writing_seconds)):
            return (yield requests.Read(ROUNDS, number))

        summed = Summed()
        if not self._in_background:
            summed = yield requests.Sum(number, (), plan.step)
        return (yield from self._decide(plan, summed))

    def _decide(self, proposal: Round, summed: Summed) -> Procedure[Round]:
        """Creates the record unless another site was faster, and returns the one that holds."""
        config = self._config
        number = self._number
        # A list of requests gets a list of answers, in the same order.
        answers = yield [
            requests.Read(ROUNDS, number),
            requests.Read(ROUNDS, number - 1),
            requests.Announced(),
        ]
        decision, before, announced = answers

        # Records are removed oldest first, and a site that is missing here may be far ahead.
        if decision is None and (before is None or len(proposal.sites) < config.sites):
            decision = yield poll(number, in_doubt=True)

        returning = {site for site, n in announced.items() if n not in NEEDS_NO_SNAPSHOT}
        record = proposal._replace(
            by=config.site,
            absent=sorted(returning - set(proposal.sites)),
            sketch=() if config.is_gossip(number, proposal) else summed.sketch,
            earlier_sketch=self.earlier_sketch,
        )
        has_won = False
        if not is_decided(number, decision):
            has_won = yield requests.Create(ROUNDS, number, record)
        if not has_won:
            record = yield from read_round(number)
            # A write whose answer was lost is repeated, and then finds its own file.
            has_won = record.by == config.site and record.version == proposal.version
        if has_won:
            self.open_at = yield requests.Now()
            yield _settle_announcements(number, announced)

        is_same = (record.deliveries, record.attempt) == (proposal.deliveries, proposal.attempt)
        if is_same and not self._in_background:
            self.summed = summed
        return record

    def _log_once(self, message: str) -> None:
        if message not in self._logged:
            self._logged.add(message)
            self._log(message)


def _choose_poll_intervals(config: ProtocolConfig) -> Iterator[float]:
    """A timed round is polled at least twice within its grace period."""
    shortest, longest = config.pauses
    if config.round_seconds:
        half_grace = GRACE / 2 * config.round_seconds
        longest = min(longest, max(half_grace, 0.02))
    return poll_intervals(shortest, longest)


def _settle_announcements(number: int, announced: Mapping[int, int]) -> list[requests.Announce]:
    """Withdraws what the record of a round has answered: requests for a snapshot, or to be waited for."""
    changes = []
    for site, announced_round in announced.items():
        if announced_round > AWAY:
            changes.append(requests.Announce(site, AWAY))
        elif announced_round <= number:
            changes.append(requests.Announce(site, None))
    return changes
