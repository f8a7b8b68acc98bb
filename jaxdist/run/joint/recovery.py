"""Brings a job that was away, or has another model, to the step and the model of the other jobs."""

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import Refused
from jaxdist.joint import message_metadata, messages, rounds
from jaxdist.joint.message_metadata import Stamp
from jaxdist.joint.rounds import Round
from jaxdist.joint.shared_folder import Shared
from jaxdist.run.joint.cross_site_mean import Contribution, Fault, Job, shapes_of, total_of
from jaxdist.run.joint.outer_programs import Message

Place = tuple[int, int]  # of a stored outer state: its round, and the job that has stored it


class Way(NamedTuple):
    """How a job gets to the newest outer parameters.

    Attributes:
      begin: the round after which it begins.
      stored_by: the job that has stored that outer state; -1: this job has it.
      rounds: those after that, as `Round`.
      newest: the newest one.
    """

    begin: int
    stored_by: int
    rounds: list[Any]
    newest: Any


class Unreadable(NamedTuple):
    """What a job could not read on its way.

    Attributes:
      message: the newest round of which a message is damaged or gone.
      snapshots: stored outer states.
    """

    message: int = 0
    snapshots: tuple[Place, ...] = ()

    def and_more(self, other: "Unreadable") -> "Unreadable":
        """This and another one."""
        return Unreadable(max(self.message, other.message), self.snapshots + other.snapshots)


NOTHING = Unreadable()


def is_apart(job: Job, taken: int, version: str) -> bool:
    """Whether a job has to leave its own way: others are ahead without it, or have another model.

    A killed job that the others still count with repeats its steps, with the same numbers, if all are in
    lockstep.

    Args:
      job: this job.
      taken: the rounds that it has taken.
      version: of its outer parameters.
    """
    job.context.assert_lock_held()
    line = _line(job.shared)
    newest = max(line, default=0)
    if newest < max(taken, 1):
        return False
    repeats = job.joint.is_lockstep and job.joint.job in line[newest].jobs
    is_left = newest > taken and not repeats
    return is_left or not _leads_on(line, taken, version)


def is_ahead(job: Job, taken: int) -> bool:
    """Whether a job has taken rounds that the folder does not know, as after it was replaced by a copy."""
    return taken > max(rounds.decided(job.shared), default=0)


def way(job: Job, taken: int, version: str, unreadable: Unreadable) -> Way | None:
    """How a job gets to the newest outer parameters; None: what is stored is not enough yet.

    Other jobs in lockstep are asked to wait for it in the round after that.

    Args:
      job: this job.
      taken: see `is_apart`.
      version: see `is_apart`.
      unreadable: what is of no use.
    """
    job.context.assert_lock_held()
    shared, mine, line = job.shared, job.joint.job, _line(job.shared)
    if not line:  # the others have gone on, and have removed the round that was the newest
        return None
    newest = max(line)
    begins: list[Place] = [(taken, -1)] if _leads_on(line, taken, version) else []
    if job.joint.topology is not None and newest < job.counted.last:
        begins = [(newest - 1, -1)]  # an average does not depend on the one before
    for number, stored_by in messages.snapshots(shared, most=newest):
        if (number, stored_by) not in unreadable.snapshots and _leads_on(
            line, number, messages.version_of(shared, stored_by, number)
        ):
            begins.append((number, stored_by))
            break
    begin, stored_by = max(begins, default=(-1, -1))
    if begin < unreadable.message:
        if mine not in line[newest].absent:  # else the outer state is being stored
            rounds.ask(shared, mine, newest + 2)
        return None
    if job.joint.is_lockstep and mine not in line[newest].jobs:
        rounds.ask(shared, mine, newest + 1)
    return Way(begin, stored_by, [line[n] for n in range(begin + 1, newest + 1)], line[newest])


def _line(shared: Shared) -> dict[int, Round]:
    """The newest rounds, as far back as each starts from the outer parameters of the one before it."""
    line: dict[int, Round] = {}
    for number in reversed(rounds.decided(shared)):
        chosen, later = rounds.read(shared, number), line.get(number + 1)
        if chosen is None or (line and not (later and rounds.same(later.before, chosen.version))):
            break
        line[number] = chosen
    return line


def _leads_on(line: Mapping[int, Round], number: int, version: str) -> bool:
    """Whether who has these outer parameters after a round can take all rounds since then."""
    later, same_round = line.get(number + 1), line.get(number)
    known = later.before if later else same_round and same_round.version
    return known is not None and rounds.same(known, version)


def followed(job: Job, state: State, way: Way, *, step: int) -> State | Unreadable:
    """The state of this job with the newest outer parameters, at the step of the others.

    The outer parameters and the state of the outer rule are those of the others, bit for bit on equal
    devices. The optimizers of this job keep their moments, and take over the schedules of the others.

    Args:
      job: this job.
      state: its state; it is donated if the result is another one.
      way: how to get there.
      step: of the state; it stays if this job is ahead, with its schedules.
    """
    like = shapes_of(job.programs.message(state)[0])
    agreed = job.programs.agreed(state)
    if way.stored_by >= 0:
        folder, agreed = (
            message_metadata.snapshot_folder(way.stored_by),
            {"agreed": shapes_of(agreed)},
        )
        try:
            agreed = messages.read(
                job.shared, folder, way.begin, agreed, heartbeat=job.context.heartbeat
            )[0]["agreed"]
        except Refused as error:
            job.context.log(f"the outer state of site {way.stored_by} is ignored: {error}")
            return Unreadable(snapshots=((way.begin, way.stored_by),))
    nothing = Contribution(like, Stamp(), 0, {})  # all that counts is read
    for number, fields in enumerate(way.rounds, way.begin + 1):
        total = total_of(job, number, chosen := Round(*fields), nothing)
        if isinstance(total, Fault):
            job.context.log(f"a message cannot be read: {total.why}")
            return Unreadable(message=number)
        after = job.counted.step_after(number, chosen)
        agreed = job.programs.follow(agreed, total.sum, total.weight, after)
    newest = way.begin + len(way.rounds)
    later = job.counted.step_after(newest, Round(*way.newest))
    if job.counted.is_timed and later <= step:
        return job.programs.rejoin(state, agreed, job.programs.schedules(state), step)
    schedules = _schedules(job, way, newest, like.schedules)
    if schedules is None and not job.joint.is_lockstep:  # it takes them over at its next skip
        schedules = job.programs.schedules(state)
    if schedules is None:
        return Unreadable(message=newest)
    return job.programs.rejoin(state, agreed, schedules, later)


def skipped(job: Job, state: State, number: int, chosen: Round, like: Message) -> State:
    """The state after an outer step, at the later step of the fastest job, and with its schedules."""
    theirs = _schedules(job, Way(number, -1, [], chosen), number, like.schedules)
    schedules = job.programs.schedules(state) if theirs is None else theirs
    return job.programs.skip(state, schedules, chosen.step)


def _schedules(job: Job, way: Way, newest: int, like: list[Any]) -> list[jax.Array] | None:
    """The schedules of the others after the newest round; None if nothing can be read that has them."""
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
