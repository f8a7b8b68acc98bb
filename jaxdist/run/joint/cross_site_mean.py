"""The mean displacement of an outer step, which several jobs exchange through a folder."""

import concurrent.futures
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import NotFinite, Refused
from jaxdist.joint import message_metadata, messages, neighbors, quorum, rounds
from jaxdist.joint.message_metadata import Stamp
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.joint.shared_folder import Shared
from jaxdist.processes import coordinator
from jaxdist.processes.keepalive import Exchange
from jaxdist.run.context import RunContext
from jaxdist.run.experiment import Experiment
from jaxdist.run.joint.outer_programs import Message, OuterPrograms
from jaxdist.storage import manifest, transfers
from jaxdist.type_aliases import Log, PyTree

Place = tuple[int, int]  # of a message: its job, and the round for which it was written

TIMED_SNAPSHOTS = 8  # rounds of a time from one stored outer state to the next


class Rounds(NamedTuple):
    """How the rounds of several jobs are counted, the same in all of them.

    Attributes:
      period: the steps of a round, which ends with an outer step.
      steps: of the training.
      snapshots: rounds from one stored outer state to the next.
      is_timed: whether a round lasts a time instead.
    """

    period: int
    steps: int
    snapshots: int
    is_timed: bool

    @property
    def last(self) -> int:
        """The last round of the training, if rounds have a period."""
        return self.steps // self.period

    def step_after(self, number: int, chosen: Round) -> int:
        """The step of the training after a round."""
        return chosen.step if self.is_timed else number * self.period


def rounds_of(experiment: Experiment) -> Rounds:
    """The rounds of an experiment. An outer state is stored about as often as a checkpoint."""
    outer, joint = experiment.algorithm.outer_step, experiment.joint
    assert outer is not None, "the experiment has checked it"
    is_timed = joint is not None and joint.round_seconds is not None
    snapshots = TIMED_SNAPSHOTS if is_timed else -(-experiment.save_every // outer.period)
    return Rounds(outer.period, experiment.steps, snapshots, is_timed)


class Job(NamedTuple):
    """A job among others.

    Attributes:
      joint: its place.
      shared: the folder that the jobs share.
      checkpoints: the folder of those of this run.
      counted: the rounds.
      programs: of its outer steps.
      context: the log and the watchdog of the run, with the lock of this site in the shared folder.
    """

    joint: Joint
    shared: Shared
    checkpoints: Path
    counted: Rounds
    programs: OuterPrograms
    context: RunContext


class Contribution(NamedTuple):
    """What this job contributes to a round, and what it has read meanwhile.

    Attributes:
      like: the shapes of its message.
      stamp: of its message.
      written: the bytes that were written; 0 if the round has begun without them, or with an earlier message
        of this job, which counts.
      means: the messages that need not be read, with their stamps. Clear it to free their memory.
      error: of compression, for the next message; None without feedback, or if nothing was written.
      seconds: that it took to write it.
    """

    like: Message
    stamp: Stamp
    written: int
    means: dict[Place, tuple[PyTree, Stamp]]
    error: PyTree = None
    seconds: float = 0.0


def by_first(others: Exchange, function: Callable[[], Any]) -> Any:
    """The result of a function, JSON, that only the first process calls."""
    return others.announce(function() if coordinator.is_first() else None)


def contribute(
    job: Job, number: int, state: State, others: Exchange, *, stamp: Stamp, error: PyTree
) -> Contribution:
    """Writes the mean displacement of this job's workers, unless the round can do without it.

    After a restart the round may be over, or may have a message of this job already. One that is damaged is
    written again: nobody else can.

    Args:
      job: this job.
      number: of the round.
      state: at its end.
      others: exchanges values with the other processes.
      stamp: of the round; what is known only here is added.
      error: of the `Contribution` before.

    Raises:
      NotFinite: the displacement is not finite. Nothing was written.
    """
    message, finite, error = job.programs.message(state, error)
    if not bool(finite):
        raise NotFinite(
            f"step {stamp.step}: the parameters of a worker are not finite; earlier checkpoints are kept, "
            "and the other sites continue; use a smaller learning rate"
        )
    began, like, mine = time.monotonic(), shapes_of(message), job.joint.job
    is_needless, is_stored, other = by_first(others, partial(_so_far, job, number))
    if is_stored and (means := _read_early(job, (mine, number), like)):
        return Contribution(like, means[mine, number][1], 0, means)
    if is_needless:
        return Contribution(like, stamp, 0, {})
    saved = _saved(job) if job.joint.is_lockstep else number - 1  # which repeats no round
    stamp = stamp._replace(saved=saved, size_bytes=size_of(message), time=time.time())
    ready, folder = messages.ready(message, stamp), message_metadata.message_folder(mine)
    with concurrent.futures.ThreadPoolExecutor(1, "message") as pool:
        writing = pool.submit(
            messages.write,
            job.shared,
            folder,
            number,
            ready,
            assert_lock_held=job.context.assert_lock_held,
            heartbeat=job.context.heartbeat,
        )
        # A link carries both directions at once. Only one message, because it takes memory.
        means = (
            {} if other is None else _read_early(job, (other, number), like._replace(schedules=[]))
        )
        writing.result()
    means[mine, number] = message.mean, ready.stamp
    return Contribution(like, ready.stamp, stamp.size_bytes, means, error, time.monotonic() - began)


def _so_far(job: Job, number: int) -> tuple[bool, bool, int | None]:
    """Whether a round has no use for a message of this job, whether it has one, and who else has sent one."""
    mine, counting = job.joint.job, neighbors.weights(job.joint, number, last=job.counted.last)
    jobs = [mine, *[x for x in counting if x != mine][:2]]
    heads = (
        partial(message_metadata.read_stamp, job.shared, message_metadata.message_folder(x), number)
        for x in jobs
    )
    chosen, *sent = transfers.together(partial(rounds.read, job.shared, number), *heads)
    if job.joint.is_lockstep:
        is_needless = chosen is not None and mine not in chosen.jobs
    else:  # other steps must not replace those that have counted
        is_needless = bool(chosen and chosen.counted and chosen.counted[mine] >= number)
    other = next((x for x, stamp in zip(jobs[1:], sent[1:], strict=True) if stamp), None)
    return is_needless, sent[0] is not None, other


def _saved(job: Job) -> int:
    """The round from which this job would go on after a kill, or one before it."""
    steps = manifest.saved(job.checkpoints) if coordinator.is_first() else []
    return max([0, *steps]) // job.counted.period


def _read(job: Job, place: Place, like: Message) -> tuple[PyTree, Stamp]:
    folder = message_metadata.message_folder(place[0])
    message, stamp = messages.read(
        job.shared, folder, place[1], like, heartbeat=job.context.heartbeat
    )
    return message.mean, stamp


def _read_early(job: Job, place: Place, like: Message) -> dict[Place, tuple[PyTree, Stamp]]:
    with contextlib.suppress(Refused):  # it is read again if it counts
        return {place: _read(job, place, like)}
    return {}


class Total(NamedTuple):
    """What the members of a round have contributed.

    Attributes:
      sum: weighted, in their order.
      weight: the sum of their weights.
      read: the bytes of the messages that were read for it.
      jobs: the members that have started from the same outer parameters.
    """

    sum: PyTree
    weight: float
    read: int
    jobs: list[int]


class Fault(NamedTuple):
    """A message that cannot be read, and why."""

    place: Place
    why: str


class Decision(NamedTuple):
    """The end of the wait for a round.

    Attributes:
      chosen: the round.
      total: of its messages, if this job has proposed the same ones; else None.
      after: a moment of `time.monotonic` at which it was not decided yet; -inf if this job came later.
    """

    chosen: Round
    total: Total | None
    after: float


def wait(
    job: Job,
    number: int,
    others: Exchange,
    stop: Callable[[], bool],
    *,
    given: Contribution,
    due: float,
    verifies: bool,
) -> Decision | Fault | None:
    """Waits until a round is decided; None if the user stops this job before. See `Quorum` for `due`.

    All processes look at the same time whether to stop, as `signals.stop_requested` needs it.

    If this job `verifies`, it reads its own message back before it decides, and returns the `Fault` of that.
    It does so only if it has waited longer than the writing took, because then it has the time to spare.
    """

    def log(line: str) -> None:
        job.context.log(f"step {given.stamp.step}: {line}")

    waiting: Any = _waiting(job, number, given.stamp, due, log) if coordinator.is_first() else None
    after, longest = -math.inf, quorum.GRACE / 2 * (job.joint.round_seconds or math.inf)
    began, mine = time.monotonic(), (job.joint.job, number)
    for pause in rounds.pauses(job.shared.root):
        now = time.monotonic()
        if (look := others.announce(waiting and waiting.look())) is None:
            if stop():
                return None
            after = now
            job.context.heartbeat()
            time.sleep(min(pause, max(longest, rounds.PAUSES[0])))
            continue
        chosen, total = Round(*look[0]), None
        if not look[1]:
            if verifies and others.announce(after > -math.inf and now - began > given.seconds):
                verifies = False
                if fault := _fault_of(job, mine, given):
                    return fault
            after, proposal, total = now, chosen, total_of(job, number, chosen, given)
            if isinstance(total, Fault):
                if waiting:
                    waiting.inbox.reject(*total.place, total.why)
                continue
            conclude = partial(
                rounds.conclude,
                job.shared,
                number,
                proposal,
                assert_lock_held=job.context.assert_lock_held,
            )
            chosen = Round(*by_first(others, conclude))
            after = time.monotonic() if chosen.by == job.joint.job else after
            total = total if _has_same_mean(chosen, proposal) else None
        for other, n in chosen.ignored if waiting else ():
            waiting.inbox.name(
                (other, n), f"site {chosen.by} found it invalid, or of another model"
            )
        return Decision(chosen, total, after)
    raise AssertionError("there is always another pause")


def _fault_of(job: Job, place: Place, given: Contribution) -> Fault | None:
    try:
        _read(job, place, given.like)
    except Refused as error:
        return Fault(place, str(error))
    return None


def _waiting(
    job: Job, number: int, stamp: Stamp, due: float, log: Log
) -> rounds.Lockstep | quorum.Quorum:
    joint, common = job.joint, {"stamp": stamp, "log": log}
    if not joint.is_lockstep:
        return quorum.Quorum(job.shared, number, joint, steps=job.counted.steps, due=due, **common)
    place = {"job": joint.job, "jobs": joint.jobs, "deadline_seconds": joint.deadline_seconds}
    return rounds.Lockstep(job.shared, number, **place, **common)


def _has_same_mean(chosen: Round, other: Round) -> bool:
    is_same = (chosen.jobs, chosen.before) == (other.jobs, other.before)
    return is_same and chosen.delivered() == other.delivered()


def total_of(job: Job, number: int, chosen: Round, given: Contribution) -> Total | Fault:
    """What the members of a round that count for this job have contributed."""
    like, total, read, previous = given.like._replace(schedules=[]), None, 0, -1
    weights = _weights(job, number, chosen)
    tokens = {(x.job, x.number): x.token for x in chosen.delivered()}
    for place, weight in weights.items():
        is_mine = place == (job.joint.job, number)
        known = given.means.get(place) if is_mine else given.means.pop(place, None)
        try:
            mean, stamp = known or _read(job, place, like)
        except Refused as error:
            return Fault(place, str(error))
        if not rounds.same(stamp.token, tokens.get(place, "")):
            return Fault(
                place, f"site {place[0]} has written its message for round {place[1]} again"
            )
        # The same for all who read it. Whoever has decided a quorum has looked already.
        if not chosen.deliveries and not rounds.same(stamp.version, chosen.before):
            left = [other for other in chosen.jobs if other != place[0]]
            return total_of(job, number, chosen._replace(jobs=left), given)
        read += 0 if is_mine and given.written else size_of(mean)
        total = job.programs.add(total, mean, weight, is_same_site=place[0] == previous)
        previous, mean, known = place[0], None, None
        jax.block_until_ready(total)  # the next message takes the memory of this one
    return Total(total, sum(weights.values()), read, chosen.jobs)


def _weights(job: Job, number: int, chosen: Round) -> dict[Place, float]:
    """The weights of the messages of a round, in the order of their jobs."""
    if deliveries := chosen.delivered():
        # If no job has taken a step, all displacements are zero, and so is their mean.
        is_idle = not any(x.weight for x in deliveries)
        return {(x.job, x.number): x.weight + is_idle for x in deliveries if x.weight or is_idle}
    weights = neighbors.weights_of_members(job.joint, number, chosen.jobs, last=job.counted.last)
    return {(member, number): weight for member, weight in weights.items()}


def shapes_of(tree: PyTree) -> Any:
    """The shapes, dtypes and shardings of arrays, which may then be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)


def size_of(tree: PyTree) -> int:
    """The bytes of all arrays of a pytree."""
    return sum(x.nbytes for x in jax.tree.leaves(tree))
