"""Decides a round when enough jobs have delivered, and weighs what they bring; see `Joint.quorum`."""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from jaxdist.joint import rounds, stamps
from jaxdist.joint.rounds import Delivery, Round
from jaxdist.joint.settings import Joint

# Jobs whose rounds end at the same time never deliver quite together. So a quorum waits this part of
# `round_seconds` for the others, unless they were not in the round before.
GRACE = 0.05


def deciding(
    root: Path,
    number: int,
    joint: Joint,
    *,
    version: str = "",
    check: Callable[[], None] = lambda: None,
    say: Callable[[str], None] = lambda line: None,
    clock: Callable[[], float] = time.monotonic,
) -> Callable[[], Round | None]:
    """As `rounds.deciding`; a round that is so old that it was removed has no jobs.

    All messages count that have not counted yet, also those for earlier rounds. A quorum is never larger
    than the number of jobs that have delivered in this round or the one before, so that a job that is gone
    is waited for once at most.
    """
    begin, before = clock(), rounds.read(root, number - 1)
    counted = [*((before and before.counted) or [number - 1] * joint.jobs)]
    regular = {*range(joint.jobs)} if before is None else before.members()
    pending: dict[int, list[int]] = {}
    reached, is_reported = None, False

    def look() -> Round | None:
        nonlocal reached, is_reported
        if max(rounds.decided(root), default=0) >= number:
            return rounds.read(root, number) or Round([])
        for job in range(joint.jobs):
            if number not in pending.get(job, ()):
                stored = rounds.written(root, job, after=counted[job])
                pending[job] = [n for n in stored if n <= number]
        now, delivered = clock(), {job for job in pending if pending[job]}
        awaited = regular | delivered
        if reached is None and len(delivered) >= min(joint.quorum or joint.jobs, len(awaited)):
            reached = now
        missing = sorted(job for job in awaited if number not in pending[job])
        grace = GRACE * (joint.round_seconds or 0) if missing else 0
        if now - begin < joint.deadline_seconds and (reached is None or now - reached < grace):
            if reached is None and now - begin >= rounds.QUIET_SECONDS and not is_reported:
                is_reported = True
                jobs = ", ".join(map(str, missing))
                say(f"waiting for site {jobs}, up to {joint.deadline_seconds:g} s")
            return None
        chosen = _round(root, number, pending, counted, version=version, job=joint.job)
        check()
        return rounds.concluded(root, number, chosen, rounds.asked(root))

    return look


def weight(stamp: stamps.Stamp, staleness: int) -> float:
    """The weight of a message before it is divided by the sum of all: examples^2 / steps / (1 + staleness).

    >>> weight(stamps.Stamp(steps=10, examples=320), 1), weight(stamps.Stamp(), 0)
    (5120.0, 0.0)
    """
    return stamp.examples**2 / max(stamp.steps, 1) / (1 + staleness)


def _round(
    root: Path,
    number: int,
    pending: Mapping[int, Sequence[int]],
    counted: Sequence[int],
    *,
    version: str,
    job: int,
) -> Round:
    """The round of these messages, without those that have started from other outer parameters."""
    deliveries = []
    for other, numbers in pending.items():
        for n in numbers:
            stamp, start = stamps.of_message(root, other, n), version
            if n < number:
                start = (rounds.read(root, n) or Round([])).before
            if rounds.same(stamp.version, start):
                deliveries.append(Delivery(other, n, stamp.step, weight(stamp, number - n)))
    total = sum(delivery.weight for delivery in deliveries) or 1.0
    in_time = [delivery for delivery in deliveries if delivery.number == number]
    return Round(
        sorted({job, *(delivery.job for delivery in in_time)}),
        version,
        deliveries=[x._replace(weight=x.weight / total) for x in deliveries],
        counted=[max([newest, *pending[other]]) for other, newest in enumerate(counted)],
        step=max((delivery.step for delivery in in_time), default=0),
        time=time.time(),
    )
