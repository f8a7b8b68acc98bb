"""Decides which sites take part in each round of a joint training, so that all sites agree on it.

A round ends with an outer step. A site that has waited long enough proposes a round, reads and verifies its
messages, and then creates members/N, unless another site was faster. So a message that is invalid counts for
nobody, and the site that has decided a round can always take its outer step.
"""

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.joint import totals
from jaxdist.joint.inbox import Inbox
from jaxdist.joint.message_metadata import Metadata
from jaxdist.joint.shared_folder import Invalid, Shared
from jaxdist.storage import paths, transfers
from jaxdist.type_aliases import Log

MEMBERS, RETURNING = "members", "returning"
# The seconds between two polls of a folder: on a disk, and in an object store, which limits the rate of
# requests.
PAUSES, PAUSES_OF_STORE = (0.02, 1.0), (0.1, 5.0)
# After this time the user is told which sites are missing.
QUIET_SECONDS = 10.0


class CountedUpdate(NamedTuple):
    """A message that counts in a round with a quorum.

    Attributes:
      job: the site that wrote it.
      number: the round for which it was written, which is an earlier one if it is late.
      weight: its weight in the mean. The weights of a round sum to 1, unless no site has taken a step.
      steps: the local steps of the message.
      token: the token of the message, by which a reader knows that it has not been rewritten; empty if
        unknown.
    """

    job: int
    number: int
    step: int
    weight: float
    steps: int = 0
    token: str = ""


class Round(NamedTuple):
    """A round whose members are decided.

    Every outer step gives the outer parameters a new version. A site whose version differs from the one that
    the round starts from has another model, whatever the cause, and adopts that of the others.

    Attributes:
      jobs: the sites that have contributed.
      before: the version that the round starts from; empty if unknown, as in rounds of earlier releases.
      version: the version after the round, a random name.
      absent: the sites that asked to be waited for but did not arrive. They need the outer state after this
        round.
      deliveries: the messages that count, including late ones. This and the next three fields are set only by
        `jaxdist/joint/quorum.py`; without them all messages have the same weight.
      counted: for each site, the newest round whose message has counted, in this round or before.
      step: the furthest step of any site.
      time: when it was decided, in seconds since the epoch. It is only shown to users.
      by: the site that decided the round; -1 if unknown.
      ignored: the messages that do not count, as their site and their round.
      totals: the `totals.Totals` of each site, with this round.
      summed: the number of rounds that the totals cover.
    """

    jobs: list[int]
    before: str = ""
    version: str = ""
    absent: Sequence[int] = ()
    deliveries: Sequence[Any] = ()
    counted: Sequence[int] = ()
    step: int = 0
    time: float = 0.0
    by: int = -1
    ignored: Sequence[Any] = ()
    totals: Sequence[Any] = ()
    summed: int = 0

    def delivered(self) -> list[CountedUpdate]:
        """The messages that count, converted from JSON lists. Fields of later releases are ignored."""
        return [CountedUpdate(*fields[: len(CountedUpdate._fields)]) for fields in self.deliveries]

    def members(self) -> set[int]:
        """The sites that count, in time or late."""
        return {*self.jobs, *(delivery.job for delivery in self.delivered())}

    def ignored_jobs(self) -> set[int]:
        """The sites that have an ignored message."""
        return {job for job, _ in self.ignored}


class Poll(NamedTuple):
    """The result of a poll: a round that is decided, or else the one that this site proposes."""

    round: Round
    is_decided: bool


def versions_match(version: str, other: str) -> bool:
    """Whether two versions may be the same; an unknown one may be any."""
    return version == other or not (version and other)


def decided(shared: Shared) -> list[int]:
    """The rounds whose members are known, oldest first; old ones are removed."""
    return shared.numbers(MEMBERS)


def read(shared: Shared, number: int) -> Round | None:
    """A round; None if its members are not decided. Fields of later releases are left out."""
    name, cure = f"{MEMBERS}/{number}", "remove it, and resume all sites"
    try:
        value = shared.read_json(name)
    except Invalid as error:
        raise Refused(f"{error}: {cure}") from None
    if value is None:
        return None
    fields: dict[str, Any] = value if isinstance(value, dict) else {"jobs": value}
    jobs = fields.get("jobs")  # all that the first releases wrote
    if not isinstance(jobs, list) or not jobs or not all(type(job) is int for job in jobs):
        raise Refused(f"{shared.path(name)} was not written by jaxdist: {cure}")
    return Round(**{name: fields[name] for name in Round._fields if name in fields})


def decide(shared: Shared, number: int, chosen: Round) -> bool:
    """Writes a round; returns False if another site has done so."""
    return shared.create_json(f"{MEMBERS}/{number}", chosen._asdict())


def ask(shared: Shared, job: int, number: int) -> None:
    """Asks the other sites to wait for this one from a round on, and not before."""
    paths.make(shared.path(RETURNING))
    paths.write(shared.path(f"{RETURNING}/{job}"), str(number))


def prepare(shared: Shared) -> None:
    """Makes `asked` cheaper in object storage, where listing an empty folder takes two requests."""
    if paths.is_remote(shared.root):
        paths.make(shared.path(RETURNING))
        paths.write(shared.path(f"{RETURNING}/keep"), "")


def asked(shared: Shared) -> dict[int, int]:
    """Maps each returning site to the first round in which it asks to be waited for."""
    rounds = {}
    for job in shared.numbers(RETURNING):
        try:
            rounds[job] = int(paths.read(shared.path(f"{RETURNING}/{job}")))
        except (FileNotFoundError, ValueError):
            continue
    return rounds


class Wait:
    """A wait for other sites, which lasts at most `seconds` from `begin`."""

    def __init__(self, begin: float, seconds: float, log: Log) -> None:
        self._begin, self._seconds, self._say = begin, seconds, log
        self._is_reported = False

    def goes_on(self, now: float, missing: Sequence[int]) -> bool:
        """Whether there is time left. If the wait takes long, it logs once which sites are missing."""
        waited = now - self._begin
        if missing and QUIET_SECONDS <= waited < self._seconds and not self._is_reported:
            self._is_reported = True
            jobs = ", ".join(map(str, missing))
            self._say(f"waiting for site {jobs}, up to {self._seconds:g} s")
        return waited < self._seconds


class Lockstep:
    """Proposes a round of sites that wait for each other.

    A site is waited for if it sent a message for the previous round, or has asked to be. In the first round
    all sites are waited for. Every site that has contributed by the time of the proposal takes part.

    Args:
      shared: the folder of the sites.
      number: the number of the round.
      job: this site, which has contributed to the round.
      jobs: the number of sites.
      deadline_seconds: how long to wait, from now on.
      stamp: the metadata of this site's message.
      log: shows a message to the user.
      clock: `clock()` returns seconds.

    Example:
      >>> import tempfile
      >>> folder = tempfile.TemporaryDirectory()
      >>> shared, clock = Shared(Path(folder.name)), iter([0.0, 5.0, 9.0]).__next__
      >>> waiting = Lockstep(shared, 1, job=0, jobs=2, deadline_seconds=8.0, stamp=Metadata(), clock=clock)
      >>> waiting.look(), waiting.look().round.jobs
      (None, [0])
      >>> folder.cleanup()
    """

    def __init__(
        self,
        shared: Shared,
        number: int,
        *,
        job: int,
        jobs: int,
        deadline_seconds: float,
        stamp: Metadata,
        log: Log = lambda line: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.inbox = Inbox(shared, log)
        self.inbox.valid[job, number] = stamp
        self._shared, self._number, self._job, self._jobs = shared, number, job, range(jobs)
        self._version, self._clock = stamp.version, clock
        self._wait = Wait(clock(), deadline_seconds, log)
        self._before = before = read(shared, number - 1)
        self._regular = {*before.jobs, *before.ignored_jobs()} if before else {*self._jobs}
        self._missing = [*self._jobs]

    def look(self) -> Poll | None:
        """Polls the folder for the decided round or a proposal; None if this site must still wait."""
        shared, number, inbox = self._shared, self._number, self.inbox
        # An object store answers only hundreds of requests a second, so among many sites only the next few
        # are polled.
        next_ones = self._missing[: transfers.FILES_AT_ONCE]
        fetches = (partial(inbox.fetch, job, number) for job in next_ones)
        chosen, back, *have = transfers.together(
            partial(read, shared, number), partial(asked, shared), *fetches
        )
        if chosen is not None:
            return Poll(chosen, is_decided=True)
        now, regular = self._clock(), self._regular
        awaited = (x for x in self._jobs if (back[x] <= number if x in back else x in regular))
        arrived = {job for job, _ in (*inbox.valid, *inbox.rejected)}
        self._missing = [job for job in awaited if job not in arrived]
        absent = {job for job, has in zip(next_ones, have, strict=True) if not has}
        if absent & {*self._missing} and self._wait.goes_on(now, self._missing):
            return None
        transfers.each(lambda job: inbox.fetch(job, number), {*self._jobs} - arrived - absent)
        arrived = {job for job, _ in (*inbox.valid, *inbox.rejected)}
        self._missing = [job for job in self._missing if job not in arrived]
        if self._missing and self._wait.goes_on(now, self._missing):
            return None
        return Poll(self._proposal(), is_decided=False)

    def _proposal(self) -> Round:
        before, inbox = self._before or Round([]), self.inbox
        valid = {job: stamp for (job, _), stamp in sorted(inbox.valid.items())}
        counting = {job: x for job, x in valid.items() if versions_match(x.version, self._version)}
        updates = (totals.Update(job, x, 0, 1 / len(counting)) for job, x in counting.items())
        ignored = sorted(inbox.invalid | inbox.rejected)
        so_far = totals.from_json(before.totals, len(self._jobs))
        return Round(
            [*valid],
            self._version,
            by=self._job,
            ignored=ignored,
            totals=totals.after_round(so_far, updates, (job for job, _ in ignored)),
            summed=before.summed + 1,
        )


def conclude(
    shared: Shared,
    number: int,
    proposal: Round,
    *,
    assert_lock_held: Callable[[], None] = lambda: None,
) -> Round:
    """Decides a round and gives it a version, unless another site was faster.

    Args:
      shared: the folder of the sites.
      number: the number of the round.
      assert_lock_held: raises an error if the shared folder has been removed or replaced.

    Returns:
      The decided round; it has no sites if it is so old that it was removed.
    """
    _, back, numbers = transfers.together(
        assert_lock_held, partial(asked, shared), partial(decided, shared)
    )
    absent = sorted(back.keys() - {*proposal.jobs})
    chosen = proposal._replace(version=secrets.token_hex(8), absent=absent)
    if max(numbers, default=0) >= number or not decide(shared, number, chosen):
        return read(shared, number) or Round([])
    for other in (x for x in back if back[x] <= number):  # it has been waited for
        paths.unlink(shared.path(f"{RETURNING}/{other}"), missing_ok=True)
    return chosen


def poll_intervals(root: Path) -> Iterator[float]:
    """Yields the seconds to wait between polls of the folder, short ones first."""
    pause, longest = PAUSES_OF_STORE if paths.is_remote(root) else PAUSES
    while True:
        yield pause
        pause = min(1.2 * pause, longest)


def forget(shared: Shared, before: int) -> None:
    """Removes the files of all earlier rounds."""
    for number in decided(shared):
        if number < before:
            paths.unlink(shared.path(f"{MEMBERS}/{number}"), missing_ok=True)
