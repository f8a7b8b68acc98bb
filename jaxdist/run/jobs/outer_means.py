"""The mean displacement of an outer step, which several jobs exchange through a folder."""

import concurrent.futures
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.errors import NotFinite, Refused
from jaxdist.joint import messages, neighbors, quorum, rounds
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.joint.stamps import Stamp
from jaxdist.processes import coordinator
from jaxdist.processes.keepalive import Exchange
from jaxdist.run.experiment import Experiment
from jaxdist.run.jobs.outer_programs import Message, OuterPrograms
from jaxdist.storage import manifest

PyTree = Any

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
      root: the folder that the jobs share.
      checkpoints: the folder of those of this run.
      counted: the rounds.
      programs: of its outer steps.
      check: raises an error if the folder of the jobs is gone, or another run has this number.
      moved: called whenever any process gets on, or has looked for the other jobs.
      say: called with each line for the user.
    """

    joint: Joint
    root: Path
    checkpoints: Path
    counted: Rounds
    programs: OuterPrograms
    check: Callable[[], None]
    moved: Callable[[], None]
    say: Callable[[str], None]


class Contribution(NamedTuple):
    """What this job contributes to a round, and what it has read meanwhile.

    Attributes:
      message: its arrays.
      written: the bytes that were written; 0 if the round has begun without them, or with an earlier message
        of this job, which counts.
      early: by job, a message that was read while this job wrote its own.
      error: of compression, for the next message; None without feedback, or if nothing was written.
    """

    message: Message
    written: int
    early: dict[int, tuple[PyTree, Stamp]]
    error: PyTree = None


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
    root, mine = job.root, job.joint.job
    saved = _saved(job) if job.joint.is_lockstep else number - 1  # which repeats no round
    stamp = stamp._replace(saved=saved, size_bytes=size_of(message), time=time.time())
    ready = messages.ready(message, stamp)

    def is_known() -> bool:
        chosen = rounds.read(root, number)
        is_lost = job.joint.is_lockstep and chosen is not None and mine not in chosen.jobs
        return is_lost or messages.is_written(root, mine, number, ready)

    if by_first(others, is_known):
        return Contribution(message, 0, {})
    with concurrent.futures.ThreadPoolExecutor(1, "message") as pool:
        # To look what the others have saved costs requests to a store.
        looks = max(job.counted.snapshots // 3, 1)
        keep = partial(_kept, job, number) if number % looks == 0 else None
        writing = pool.submit(
            messages.write, root, mine, number, ready, keep=keep, check=job.check, moved=job.moved
        )
        early = _read_early(job, number, shapes_of(Message(message.mean, [])), others)
        writing.result()
    return Contribution(message, stamp.size_bytes, early, error)


def _saved(job: Job) -> int:
    """The round from which this job would go on after a kill, or one before it."""
    steps = manifest.saved(job.checkpoints) if coordinator.is_first() else []
    return max([0, *steps]) // job.counted.period


def _kept(job: Job, number: int, stored: list[int]) -> list[int]:
    """The rounds whose messages of this job are kept."""
    before, readers = number - 1, neighbors.readers(job.joint)
    snapshot = before  # of a graph only the newest messages matter to a job that was away
    if job.joint.topology is None:
        snapshot = max(messages.snapshots(job.root, most=before), default=(0, 0))[0]
    oldest = messages.oldest_needed(job.root, before, readers=readers, snapshot=snapshot)
    # Others than the readers may have saved less, and a round has few bytes.
    rounds.forget(job.root, oldest - job.counted.snapshots)
    if not job.joint.is_lockstep:  # the last two before it may have been late, and count since then
        oldest = min([oldest, *sorted(round for round in stored if round < oldest)[-2:]])
    return [round for round in stored if round >= oldest]


def _read_early(
    job: Job, number: int, like: Message, others: Exchange
) -> dict[int, tuple[PyTree, Stamp]]:
    """Reads what another job has already contributed; of one only, because it takes memory."""

    def present() -> int | None:
        counting = neighbors.weights(job.joint, number, last=job.counted.last)
        apart = (other for other in counting if other != job.joint.job)
        return next((x for x in apart if rounds.has_message(job.root, x, number)), None)

    other = by_first(others, present)
    if other is None:
        return {}
    try:
        folder = rounds.message_folder(job.root, other)
        return {other: messages.read(folder, number, like, moved=job.moved)}
    except Refused:  # it is read again if it counts
        return {}


def wait(
    job: Job, number: int, others: Exchange, stop: Callable[[], bool], *, stamp: Stamp
) -> Round | None:
    """Waits until the members of a round are known; None if the user stops this job before.

    All processes look at the same time whether to stop, as `signals.stop_requested` needs it.
    """
    joint, look = job.joint, None
    if coordinator.is_first():
        deciding = partial(quorum.deciding, joint=joint)
        if joint.is_lockstep:
            place = {"job": joint.job, "jobs": joint.jobs}
            deciding = partial(rounds.deciding, deadline_seconds=joint.deadline_seconds, **place)
        look = deciding(
            job.root,
            number,
            version=stamp.version,
            check=job.check,
            say=lambda line: job.say(f"step {stamp.step}: {line}"),
        )
    for pause in rounds.pauses(job.root):
        chosen = others.announce(look and look())
        if chosen is not None:
            return Round(*chosen)
        if stop():
            return None
        job.moved()
        time.sleep(pause)
    raise AssertionError("there is always another pause")


class Total(NamedTuple):
    """What the members of a round have contributed.

    Attributes:
      sum: weighted, in their order.
      weight: the sum of their weights.
      read: the bytes that were read for it.
      jobs: the members that have started from the same outer parameters.
    """

    sum: PyTree
    weight: float
    read: int
    jobs: list[int]


def total_of(job: Job, number: int, chosen: Round, given: Contribution) -> Total:
    """What the members of a round that count for this job have contributed.

    Raises:
      Refused: a message is damaged or gone.
    """
    like, total, read = shapes_of(Message(given.message.mean, [])), None, 0
    weights = _weights(job, number, chosen)
    for (member, written_for), weight in weights.items():
        is_current = written_for == number
        if is_current and member == job.joint.job and given.written:
            mean = given.message.mean
        else:
            folder = rounds.message_folder(job.root, member)
            known = given.early.pop(member, None) if is_current else None
            message, stamp = known or messages.read(folder, written_for, like, moved=job.moved)
            # The same for all who read it. Whoever has decided a quorum has looked already.
            if not chosen.deliveries and not rounds.same(stamp.version, chosen.before):
                left = [other for other in chosen.jobs if other != member]
                return total_of(job, number, chosen._replace(jobs=left), given)
            mean = message.mean
            read += size_of(mean)
        total = job.programs.add(total, mean, weight)
    return Total(total, sum(weights.values()), read, chosen.jobs)


def _weights(job: Job, number: int, chosen: Round) -> dict[tuple[int, int], float]:
    """The weights of the messages of a round, by their job and the round for which they were written."""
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
