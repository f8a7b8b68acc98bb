"""Lets a site that dropped out, or has another model, catch up with the step and the model of the others."""

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.joint import message_metadata, messages, rounds
from jaxdist.joint.message_metadata import Metadata
from jaxdist.joint.rounds import Round
from jaxdist.joint.shared_folder import Shared
from jaxdist.run.joint.cross_site_mean import (
    Contribution,
    ReadFailure,
    SiteContext,
    abstract_like,
    sum_messages,
)
from jaxdist.run.joint.outer_programs import Message

SnapshotId = tuple[int, int]  # The round of a snapshot, and the site that stored it.


class RecoveryPlan(NamedTuple):
    """How a site catches up: it loads an outer state, and replays the outer steps since then.

    Attributes:
      begin: the round after which the replay starts.
      stored_by: the site that has stored the outer state of that round; -1 if this site has it already.
      rounds: the rounds to replay, as the fields of `Round`.
      newest: the newest round.
    """

    begin: int
    stored_by: int
    rounds: list[Any]
    newest: Any


class Unreadable(NamedTuple):
    """The files that a site could not read while it caught up.

    Attributes:
      message: the newest round that has a damaged or missing message.
      snapshots: the stored outer states that are damaged or gone.
    """

    message: int = 0
    snapshots: tuple[SnapshotId, ...] = ()

    def and_more(self, other: "Unreadable") -> "Unreadable":
        """The union of both."""
        return Unreadable(max(self.message, other.message), self.snapshots + other.snapshots)


NOTHING = Unreadable()


def must_catch_up(job: SiteContext, taken: int, version: str) -> bool:
    """Whether a site has to catch up, because the others are ahead without it or have another model.

    In lockstep, a killed site that the others still wait for repeats its steps instead, with the same
    results.

    Args:
      taken: the number of rounds that the site has taken.
      version: the version of its outer parameters.
    """
    job.context.assert_lock_held()
    line = _round_chain(job.shared)
    newest = max(line, default=0)
    if newest < max(taken, 1):
        return False
    repeats = job.joint.is_lockstep and job.joint.job in line[newest].jobs
    is_left = newest > taken and not repeats
    return is_left or not _can_replay(line, taken, version)


def is_ahead(job: SiteContext, taken: int) -> bool:
    """Whether a site is ahead of the shared folder, as happens if an older copy has replaced the folder."""
    return taken > max(rounds.decided(job.shared), default=0)


def plan_recovery(
    job: SiteContext, taken: int, version: str, unreadable: Unreadable
) -> RecoveryPlan | None:
    """Plans how a site catches up. Returns None if the shared folder does not hold enough for that yet.

    In lockstep, the other sites are asked to wait for this one in the following round.

    Args:
      taken: the number of rounds that the site has taken.
      version: the version of its outer parameters.
      unreadable: the files that the plan must avoid.
    """
    job.context.assert_lock_held()
    shared, mine, line = job.shared, job.joint.job, _round_chain(job.shared)
    if not line:  # The others have moved on, and have removed the round that was the newest.
        return None
    newest = max(line)
    begins: list[SnapshotId] = [(taken, -1)] if _can_replay(line, taken, version) else []
    if job.joint.topology is not None and newest < job.counted.last:
        begins = [(newest - 1, -1)]  # A gossip average does not depend on the previous one.
    for number, stored_by in messages.snapshots(shared, most=newest):
        if (number, stored_by) not in unreadable.snapshots and _can_replay(
            line, number, messages.version_of(shared, stored_by, number)
        ):
            begins.append((number, stored_by))
            break
    begin, stored_by = max(begins, default=(-1, -1))
    if begin < unreadable.message:
        # Otherwise another site is storing the outer state already.
        if mine not in line[newest].absent:
            rounds.ask(shared, mine, newest + 2)
        return None
    if job.joint.is_lockstep and mine not in line[newest].jobs:
        rounds.ask(shared, mine, newest + 1)
    return RecoveryPlan(
        begin, stored_by, [line[n] for n in range(begin + 1, newest + 1)], line[newest]
    )


def _round_chain(shared: Shared) -> dict[int, Round]:
    """The longest chain of recent rounds in which each starts from the result of its predecessor."""
    line: dict[int, Round] = {}
    for number in reversed(rounds.decided(shared)):
        chosen, later = rounds.read(shared, number), line.get(number + 1)
        if chosen is None or (
            line and not (later and rounds.versions_match(later.before, chosen.version))
        ):
            break
        line[number] = chosen
    return line


def _can_replay(line: Mapping[int, Round], number: int, version: str) -> bool:
    """Whether the rounds after round `number` can be replayed from outer parameters of this version."""
    later, same_round = line.get(number + 1), line.get(number)
    known = later.before if later else same_round and same_round.version
    return known is not None and rounds.versions_match(known, version)


def catch_up(job: SiteContext, state: State, way: RecoveryPlan, *, step: int) -> State | Unreadable:
    """Carries out a plan, and returns the state with the newest outer parameters, at the step of the others.

    The outer parameters and the state of the outer optimizer become those of the others, bit for bit on equal
    devices. The inner optimizers keep their moments, and adopt the schedules of the others.

    Args:
      state: the state of this site; it is donated if the result is a new state.
      way: the rounds to replay.
      step: the step of the state. A site that is ahead keeps its step and its schedules.
    """
    like = abstract_like(job.programs.message(state)[0])
    agreed = job.programs.agreed(state)
    if way.stored_by >= 0:
        folder, agreed = (
            message_metadata.snapshot_folder(way.stored_by),
            {"agreed": abstract_like(agreed)},
        )
        try:
            agreed = messages.read(
                job.shared, folder, way.begin, agreed, heartbeat=job.context.heartbeat
            )[0]["agreed"]
        except Refused as error:
            job.context.log(f"the outer state of site {way.stored_by} is ignored: {error}")
            return Unreadable(snapshots=((way.begin, way.stored_by),))
    # No message is in memory, so all that count are read.
    nothing = Contribution(like, Metadata(), 0, {})
    for number, fields in enumerate(way.rounds, way.begin + 1):
        total = sum_messages(job, number, chosen := Round(*fields), nothing)
        if isinstance(total, ReadFailure):
            job.context.log(f"a message cannot be read: {total.why}")
            return Unreadable(message=number)
        after = job.counted.step_after(number, chosen)
        agreed = job.programs.follow(agreed, total.sum, total.weight, after)
    newest = way.begin + len(way.rounds)
    later = job.counted.step_after(newest, Round(*way.newest))
    if job.counted.is_timed and later <= step:
        return job.programs.rejoin(state, agreed, job.programs.schedules(state), step)
    schedules = _schedules(job, way, newest, like.schedules)
    # The site adopts the schedules when it next skips ahead.
    if schedules is None and not job.joint.is_lockstep:
        schedules = job.programs.schedules(state)
    if schedules is None:
        return Unreadable(message=newest)
    return job.programs.rejoin(state, agreed, schedules, later)


def skip_ahead(job: SiteContext, state: State, number: int, chosen: Round, like: Message) -> State:
    """Advances the state to the step of the fastest site, and adopts that site's schedules."""
    theirs = _schedules(job, RecoveryPlan(number, -1, [], chosen), number, like.schedules)
    schedules = job.programs.schedules(state) if theirs is None else theirs
    return job.programs.skip(state, schedules, chosen.step)


def _schedules(
    job: SiteContext, way: RecoveryPlan, newest: int, like: list[Any]
) -> list[jax.Array] | None:
    """Reads the other sites' schedule states after the newest round.

    Returns None if no file has them.
    """
    if not like:
        return []
    chosen = Round(*way.newest)
    fastest = [(x.job, x.number) for x in chosen.delivered() if x.step == chosen.step]
    members = fastest or [(member, newest) for member in chosen.jobs]
    places: list[tuple[str, int, Any]] = [
        (message_metadata.message_folder(member), number, Message((), like))
        for member, number in members
    ]
    if way.begin == newest and way.stored_by >= 0:
        places.insert(
            0, (message_metadata.snapshot_folder(way.stored_by), newest, {"schedules": like})
        )
    for folder, number, wanted in places:
        # Earlier releases stored no schedules with an outer state.
        with contextlib.suppress(Refused):
            stored, _ = messages.read(
                job.shared, folder, number, wanted, heartbeat=job.context.heartbeat
            )
            return jax.tree.leaves(stored)
    return None
