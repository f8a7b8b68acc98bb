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
from jaxdist.joint import messages, neighbors, rounds
from jaxdist.joint.messages import Stamp
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.processes.keepalive import Exchange
from jaxdist.run.experiment import Experiment
from jaxdist.run.jobs.outer_programs import Message, OuterPrograms
from jaxdist.storage import manifest

PyTree = Any


class Rounds(NamedTuple):
    """How the rounds of several jobs are counted, the same in all of them.

    Attributes:
      period: the steps of a round, which ends with an outer step.
      last: the last round of the training.
      snapshots: rounds from one stored outer state to the next.
    """

    period: int
    last: int
    snapshots: int


def rounds_of(experiment: Experiment) -> Rounds:
    """The rounds of an experiment. An outer state is stored about as often as a checkpoint."""
    outer = experiment.algorithm.outer_step
    assert outer is not None, "the experiment has checked it"
    snapshots = -(-experiment.save_every // outer.period)
    return Rounds(outer.period, experiment.steps // outer.period, snapshots)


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
    """

    message: Message
    written: int
    early: dict[int, tuple[PyTree, Stamp]]


def by_first(others: Exchange, function: Callable[[], Any]) -> Any:
    """The result of a function, JSON, that only the first process calls."""
    return others.announce(function() if jax.process_index() == 0 else None)


def contribute(
    job: Job, number: int, state: State, others: Exchange, *, version: str
) -> Contribution:
    """Writes the mean displacement of this job's workers, unless the round can do without it.

    After a restart the round may be over, or may have a message of this job already. One that is damaged is
    written again: nobody else can.

    Args:
      job: this job.
      number: of the round.
      state: at its end.
      others: exchanges values with the other processes.
      version: of the outer parameters from which the round has started.

    Raises:
      NotFinite: the displacement is not finite. Nothing was written.
    """
    message, finite = job.programs.message(state)
    if not bool(finite):
        raise NotFinite(
            f"step {number * job.counted.period}: the parameters of a worker are not finite; earlier "
            "checkpoints are kept, and the other jobs go on; write a smaller learning rate"
        )
    root, mine = job.root, job.joint.job
    ready = messages.ready(message, Stamp(version, _saved(job)))

    def is_known() -> bool:
        chosen = rounds.read(root, number)
        is_late = chosen is not None and mine not in chosen.jobs
        return is_late or messages.is_written(root, mine, number, ready)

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
    return Contribution(message, size_of(message), early)


def _saved(job: Job) -> int:
    """The round from which this job would go on after a kill, or one before it."""
    steps = manifest.saved(job.checkpoints) if jax.process_index() == 0 else []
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
    job: Job, number: int, others: Exchange, stop: Callable[[], bool], *, version: str
) -> Round | None:
    """Waits until the members of a round are known; None if the user stops this job before.

    All processes look at the same time whether to stop, as `signals.stop_requested` needs it.
    """
    joint = job.joint
    look = None
    for pause in rounds.pauses(job.root):
        if look is None and jax.process_index() == 0:
            look = rounds.deciding(
                job.root,
                number,
                job=joint.job,
                jobs=joint.jobs,
                deadline_seconds=joint.deadline_seconds,
                version=version,
                check=job.check,
                say=lambda line: job.say(f"step {number * job.counted.period}: {line}"),
            )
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
    weights = neighbors.weights_of_members(job.joint, number, chosen.jobs, last=job.counted.last)
    for member, weight in weights.items():
        if member == job.joint.job and given.written:
            mean = given.message.mean
        else:
            message, stamp = _message_of(job, number, member, like, given)
            if not rounds.same(stamp.version, chosen.before):  # the same for all who read it
                left = [other for other in chosen.jobs if other != member]
                return total_of(job, number, chosen._replace(jobs=left), given)
            mean = message.mean
            read += size_of(mean)
        total = job.programs.add(total, mean, weight)
    return Total(total, sum(weights.values()), read, chosen.jobs)


def _message_of(
    job: Job, number: int, member: int, like: Message, given: Contribution
) -> tuple[Message, Stamp]:
    """What a member has contributed to a round, as it is stored."""
    if known := given.early.pop(member, None):
        return known
    folder = rounds.message_folder(job.root, member)
    return messages.read(folder, number, like, moved=job.moved)


def shapes_of(tree: PyTree) -> Any:
    """The shapes, dtypes and shardings of arrays, which may then be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)


def size_of(tree: PyTree) -> int:
    """The bytes of all arrays of a pytree."""
    return sum(x.nbytes for x in jax.tree.leaves(tree))
