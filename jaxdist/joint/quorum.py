"""Proposes a round when enough sites have sent their updates, and weights them; see `Joint.quorum`."""

import time
from collections.abc import Callable
from functools import partial

from jaxdist.joint import message_metadata, rounds, totals
from jaxdist.joint.inbox import Inbox
from jaxdist.joint.message_metadata import MessageId, Metadata
from jaxdist.joint.presence import Presence
from jaxdist.joint.rounds import CountedUpdate, Round
from jaxdist.joint.settings import Joint
from jaxdist.joint.shared_folder import Shared
from jaxdist.storage import transfers
from jaxdist.type_aliases import Log

# Sites whose rounds end at the same time never send at quite the same moment. So a quorum waits for the
# others for this fraction of `round_seconds` after the end of the round, unless they missed the previous
# round too.
GRACE = 0.05


class Quorum:
    """Proposes a round for sites that do not wait for each other, with the interface of `rounds.Lockstep`.

    Every message that has not counted yet counts, including those for earlier rounds. The quorum is capped at
    the number of sites that have sent an update in this round or the previous one, so a site that is gone is
    waited for at most once. The last round waits for every site that is running.

    Args:
      shared: the folder of the sites.
      number: the number of the round.
      joint: the settings, with the number of this site.
      stamp: the metadata of this site's message.
      steps: the steps of the whole training.
      due: when the round ends at the latest, by `clock`. A site with long steps sends its update before that,
        and must not end the round for the others.
      log: shows a message to the user.
      clock: `clock()` returns seconds.
    """

    def __init__(
        self,
        shared: Shared,
        number: int,
        joint: Joint,
        *,
        stamp: Metadata,
        steps: int,
        due: float = 0.0,
        log: Log = lambda line: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.inbox = Inbox(shared, log)
        self.inbox.valid[joint.job, number] = stamp
        self._shared, self._number, self._joint, self._stamp = shared, number, joint, stamp
        self._steps, self._due, self._clock = steps, due, clock
        self._before = rounds.read(shared, number - 1)
        self._counted = [*((self._before and self._before.counted) or [number - 1] * joint.jobs)]
        self._wait = rounds.Wait(clock(), joint.deadline_seconds, log)
        self._presence = Presence(shared.root)
        self._reached: float | None = None
        self._complete: set[int] = set()  # The sites from which no further message can come.
        self._starts = {number: stamp.version}  # The version that each round starts from.

    def look(self) -> rounds.Poll | None:
        """Polls like `rounds.Lockstep.look`.

        A round that is so old that it was removed has no sites.
        """
        number, jobs = self._number, range(self._joint.jobs)
        fetches = (partial(self._fetch, job) for job in jobs)
        decided, *_ = transfers.together(partial(rounds.decided, self._shared), *fetches)
        if max(decided, default=0) >= number:
            return rounds.Poll(rounds.read(self._shared, number) or Round([]), is_decided=True)
        now, counting = self._clock(), self._counting()
        is_last = any(stamp.step >= self._steps for stamp in counting.values())
        arrived = {job for job, n in (*self.inbox.valid, *self.inbox.rejected) if n == number}
        if is_last:
            # A site that waits for an outer state cannot send an update before this round is over.
            stuck = {job for job, n in rounds.asked(self._shared).items() if n > number}
            late = (job for job in jobs if job not in arrived | stuck)
            missing = [job for job in late if self._presence.is_running(job, now)]
            is_over = not missing
        else:
            regular = {*jobs} if self._before is None else self._before.members()
            delivered = {job for job, _ in counting}
            missing = sorted((regular | delivered) - arrived)
            is_over = self._is_enough(len(delivered), len({*missing} | delivered), now)
            is_over = is_over and (not missing or now >= self._end_of_grace())
        is_quiet = self._reached is not None and not is_last
        if not is_over and self._wait.goes_on(now, () if is_quiet else missing):
            return None
        return rounds.Poll(self._proposal(counting, is_last), is_decided=False)

    def _fetch(self, job: int) -> None:
        number, inbox = self._number, self.inbox
        if self._counted[job] >= number - 1:
            inbox.fetch(job, number)
        elif job not in self._complete:
            for n in message_metadata.stored(self._shared, message_metadata.message_folder(job)):
                if self._counted[job] < n <= number:
                    inbox.fetch(job, n)
            if (job, number) in inbox.valid:
                self._complete.add(job)

    def _is_enough(self, delivered: int, awaited: int, now: float) -> bool:
        """Whether there is a quorum. It can be lost again if a message turns out to be invalid."""
        if delivered < min(self._joint.quorum or self._joint.jobs, awaited):
            self._reached = None
        elif self._reached is None:
            self._reached = now
        return self._reached is not None

    def _end_of_grace(self) -> float:
        reached, seconds = self._reached or 0.0, self._joint.round_seconds
        return max(reached, self._due) + GRACE * seconds if seconds else reached

    def _counting(self) -> dict[MessageId, Metadata]:
        """The valid messages, in order, without those that have started from other outer parameters."""
        for n in {n for _, n in self.inbox.valid} - self._starts.keys():
            self._starts[n] = (rounds.read(self._shared, n) or Round([])).before
        valid = sorted(self.inbox.valid.items())
        return {
            (job, n): x
            for (job, n), x in valid
            if rounds.versions_match(x.version, self._starts[n])
        }

    def _proposal(self, counting: dict[MessageId, Metadata], is_last: bool) -> Round:
        number, before, inbox = self._number, self._before or Round([]), self.inbox
        so_far = totals.from_json(before.totals, self._joint.jobs)
        weights = message_weights(counting, number, so_far if is_last else None)
        counted = [*self._counted]
        for job, n in (*inbox.valid, *inbox.rejected):
            counted[job] = max(counted[job], n)
        passed = {(job, n) for job, n in inbox.invalid if n <= counted[job]}
        ignored = sorted(passed | inbox.rejected | (inbox.valid.keys() - counting.keys()))
        updates = [
            totals.Update(job, x, number - n, weights[job, n]) for (job, n), x in counting.items()
        ]
        return Round(
            sorted(job for job, n in counting if n == number),
            self._stamp.version,
            deliveries=[
                CountedUpdate(job, number - delay, x.step, weight, x.steps, x.token)
                for job, x, delay, weight in updates
            ],
            counted=counted,
            step=max(before.step, *(stamp.step for stamp in counting.values())),
            time=time.time(),
            by=self._joint.job,
            ignored=ignored,
            totals=totals.after_round(so_far, updates, (job for job, _ in ignored)),
            summed=before.summed + 1,
        )


def message_weights(
    counting: dict[MessageId, Metadata], number: int, so_far: list[totals.Totals] | None = None
) -> dict[MessageId, float]:
    """The weights of the messages of a round: examples^2 / steps / (1 + delay), divided by their sum.

    Args:
      counting: the metadata of the messages that count.
      number: the number of the round.
      so_far: the totals of the sites, if this is the last round. That round ends early for the fastest site,
        so each site gets the mean weight of its earlier updates instead.

    >>> counting = {(0, 9): Metadata(steps=1, examples=1), (1, 9): Metadata(steps=3, examples=3)}
    >>> message_weights(counting, 9)
    {(0, 9): 0.25, (1, 9): 0.75}
    >>> so_far = [totals.Totals(updates=8, claims=72.0), totals.Totals(updates=8, claims=24.0)]
    >>> message_weights(counting, 9, so_far)
    {(0, 9): 0.75, (1, 9): 0.25}
    """
    claims = {(job, n): totals.work_of(x) / (1 + number - n) for (job, n), x in counting.items()}
    for job, earlier in enumerate(so_far or ()):
        mine = {place: claim for place, claim in claims.items() if place[0] == job and claim}
        if earlier.updates:
            usual = earlier.claims / earlier.updates
            claims |= {place: usual * claim / sum(mine.values()) for place, claim in mine.items()}
    total = sum(claims.values()) or 1.0
    return {place: claim / total for place, claim in claims.items()}
