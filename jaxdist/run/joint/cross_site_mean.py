"""The mean model delta of an outer step, which several sites exchange through a folder."""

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
from jaxdist.joint.message_metadata import MessageId, Metadata
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.joint.shared_folder import Shared
from jaxdist.plan.job import bytes_of
from jaxdist.processes import coordinator
from jaxdist.processes.keepalive import Exchange
from jaxdist.run.context import RunContext
from jaxdist.run.experiment import Experiment
from jaxdist.run.joint.outer_programs import Message, OuterPrograms
from jaxdist.storage import manifest, transfers
from jaxdist.type_aliases import Log, PyTree

TIMED_SNAPSHOTS = 8  # With timed rounds, an outer state is stored once in so many rounds.


class RoundSchedule(NamedTuple):
    """The schedule of the rounds, which is the same at all sites.

    Attributes:
      period: the steps of a round, which ends with an outer step.
      steps: the steps of the whole training.
      snapshots: rounds from one stored outer state to the next.
      is_timed: whether a round ends after a time instead of after `period` steps.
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
        """The global training step at the end of a round."""
        return chosen.step if self.is_timed else number * self.period


def round_schedule(experiment: Experiment) -> RoundSchedule:
    """The rounds of an experiment. An outer state is stored about as often as a checkpoint."""
    outer, joint = experiment.algorithm.outer_step, experiment.joint
    assert outer is not None, "the experiment has checked it"
    is_timed = joint is not None and joint.round_seconds is not None
    snapshots = TIMED_SNAPSHOTS if is_timed else -(-experiment.save_every // outer.period)
    return RoundSchedule(outer.period, experiment.steps, snapshots, is_timed)


class SiteContext(NamedTuple):
    """Everything that a site needs for its outer steps.

    Attributes:
      joint: the settings, with the number of this site.
      shared: the folder that the sites share.
      checkpoints: the checkpoint folder of this run.
      counted: the schedule of the rounds.
      programs: the jitted parts of an outer step.
      context: the log and the watchdog of the run, with the lock of this site in the shared folder.
    """

    joint: Joint
    shared: Shared
    checkpoints: Path
    counted: RoundSchedule
    programs: OuterPrograms
    context: RunContext


class Contribution(NamedTuple):
    """What this site contributes to a round, and what it has read meanwhile.

    Attributes:
      like: the shapes of its message.
      stamp: the metadata of its message.
      written: the bytes written. It is 0 if the round has started without this site, or uses a message that
        the site wrote before a restart.
      means: the messages that are in memory already, with their metadata. Clearing the dict frees that
        memory.
      error: the residual of error feedback for the next message; None without feedback, or if nothing was
        written.
      seconds: how long the writing took.
    """

    like: Message
    stamp: Metadata
    written: int
    means: dict[MessageId, tuple[PyTree, Metadata]]
    error: PyTree = None
    seconds: float = 0.0


def on_first_process(others: Exchange, function: Callable[[], Any]) -> Any:
    """Calls a function in process 0 only, and broadcasts its result, which must be JSON."""
    return others.announce(function() if coordinator.is_first() else None)


def contribute(
    job: SiteContext, number: int, state: State, others: Exchange, *, stamp: Metadata, error: PyTree
) -> Contribution:
    """Writes the mean model delta of this site's workers, unless the round no longer needs it.

    After a restart the round may be over, or may have a message of this site already. If that message is
    damaged, it is written again, because no other site can repair it.

    Args:
      number: the number of the round.
      state: the state at the end of the round.
      others: exchanges values with the other processes.
      stamp: the metadata of the message, which this function completes.
      error: the residual of the previous `Contribution`.

    Raises:
      NotFinite: the model delta is not finite. Nothing was written.
    """
    message, finite, error = job.programs.message(state, error)
    if not bool(finite):
        raise NotFinite(
            f"step {stamp.step}: the parameters of a worker are not finite; earlier checkpoints are kept, "
            "and the other sites continue; use a smaller learning rate"
        )
    began, like, mine = time.monotonic(), abstract_like(message), job.joint.job
    is_needless, is_stored, other = on_first_process(others, partial(_round_status, job, number))
    if is_stored and (means := _read_early(job, (mine, number), like)):
        return Contribution(like, means[mine, number][1], 0, means)
    if is_needless:
        return Contribution(like, stamp, 0, {})
    # Only a site in lockstep repeats rounds after a kill.
    saved = _resume_round(job) if job.joint.is_lockstep else number - 1
    stamp = stamp._replace(saved=saved, size_bytes=bytes_of(message), time=time.time())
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
        # A link carries both directions at once, so one message is read during the upload. More would take
        # too much memory.
        means = (
            {} if other is None else _read_early(job, (other, number), like._replace(schedules=[]))
        )
        writing.result()
    means[mine, number] = message.mean, ready.stamp
    return Contribution(like, ready.stamp, stamp.size_bytes, means, error, time.monotonic() - began)


def _round_status(job: SiteContext, number: int) -> tuple[bool, bool, int | None]:
    """Returns whether this site's message is unneeded, whether it exists, and another sender or None."""
    mine, counting = job.joint.job, neighbors.weights(job.joint, number, last=job.counted.last)
    jobs = [mine, *[x for x in counting if x != mine][:2]]
    heads = (
        partial(
            message_metadata.read_metadata, job.shared, message_metadata.message_folder(x), number
        )
        for x in jobs
    )
    chosen, *sent = transfers.together(partial(rounds.read, job.shared, number), *heads)
    if job.joint.is_lockstep:
        is_needless = chosen is not None and mine not in chosen.jobs
    else:  # A message that has counted must not be replaced by one from other steps.
        is_needless = bool(chosen and chosen.counted and chosen.counted[mine] >= number)
    other = next((x for x, stamp in zip(jobs[1:], sent[1:], strict=True) if stamp), None)
    return is_needless, sent[0] is not None, other


def _resume_round(job: SiteContext) -> int:
    """The round from which this site would resume after a kill, or an earlier one."""
    steps = manifest.saved(job.checkpoints) if coordinator.is_first() else []
    return max([0, *steps]) // job.counted.period


def _read(job: SiteContext, place: MessageId, like: Message) -> tuple[PyTree, Metadata]:
    folder = message_metadata.message_folder(place[0])
    message, stamp = messages.read(
        job.shared, folder, place[1], like, heartbeat=job.context.heartbeat
    )
    return message.mean, stamp


def _read_early(
    job: SiteContext, place: MessageId, like: Message
) -> dict[MessageId, tuple[PyTree, Metadata]]:
    with contextlib.suppress(Refused):  # The message is read again if it counts.
        return {place: _read(job, place, like)}
    return {}


class WeightedSum(NamedTuple):
    """The weighted sum of the messages of a round.

    Attributes:
      sum: added up in the order of the sites, so that all get the same bits.
      weight: the sum of their weights.
      read: the bytes of the messages that were read for it.
      jobs: the members that have started from the same outer parameters.
    """

    sum: PyTree
    weight: float
    read: int
    jobs: list[int]


class ReadFailure(NamedTuple):
    """A message that cannot be read, and why."""

    place: MessageId
    why: str


class Decision(NamedTuple):
    """The result of waiting for a round.

    Attributes:
      chosen: the round that was decided.
      total: the sum of the round's messages if this site had proposed the same set, and otherwise None.
      after: a `time.monotonic` at which the round was still undecided; -inf if this site arrived after the
        decision.
    """

    chosen: Round
    total: WeightedSum | None
    after: float


def wait(
    job: SiteContext,
    number: int,
    others: Exchange,
    stop: Callable[[], bool],
    *,
    given: Contribution,
    due: float,
    verifies: bool,
) -> Decision | ReadFailure | None:
    """Waits until a round is decided, and returns None if this site is stopped first. See `Quorum` for `due`.

    All processes check for a stop request at the same time, because `signals.stop_requested` is a collective.

    With `verifies`, the site reads its own message back before it decides the round, and returns a
    `ReadFailure` if it is damaged. It does so only after waiting longer than the writing took, because then
    it has time to spare.
    """

    def log(line: str) -> None:
        job.context.log(f"step {given.stamp.step}: {line}")

    waiting: Any = _waiting(job, number, given.stamp, due, log) if coordinator.is_first() else None
    after, longest = -math.inf, quorum.GRACE / 2 * (job.joint.round_seconds or math.inf)
    began, mine = time.monotonic(), (job.joint.job, number)
    for pause in rounds.poll_intervals(job.shared.root):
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
                if fault := _verify_own_message(job, mine, given):
                    return fault
            after, proposal, total = now, chosen, sum_messages(job, number, chosen, given)
            if isinstance(total, ReadFailure):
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
            chosen = Round(*on_first_process(others, conclude))
            after = time.monotonic() if chosen.by == job.joint.job else after
            total = total if _has_same_mean(chosen, proposal) else None
        for other, n in chosen.ignored if waiting else ():
            waiting.inbox.name(
                (other, n), f"site {chosen.by} found it invalid, or of another model"
            )
        return Decision(chosen, total, after)
    raise AssertionError("there is always another pause")


def _verify_own_message(
    job: SiteContext, place: MessageId, given: Contribution
) -> ReadFailure | None:
    try:
        _read(job, place, given.like)
    except Refused as error:
        return ReadFailure(place, str(error))
    return None


def _waiting(
    job: SiteContext, number: int, stamp: Metadata, due: float, log: Log
) -> rounds.Lockstep | quorum.Quorum:
    joint, common = job.joint, {"stamp": stamp, "log": log}
    if not joint.is_lockstep:
        return quorum.Quorum(job.shared, number, joint, steps=job.counted.steps, due=due, **common)
    place = {"job": joint.job, "jobs": joint.jobs, "deadline_seconds": joint.deadline_seconds}
    return rounds.Lockstep(job.shared, number, **place, **common)


def _has_same_mean(chosen: Round, other: Round) -> bool:
    is_same = (chosen.jobs, chosen.before) == (other.jobs, other.before)
    return is_same and chosen.delivered() == other.delivered()


def sum_messages(
    job: SiteContext, number: int, chosen: Round, given: Contribution
) -> WeightedSum | ReadFailure:
    """Reads and sums the messages of a round that count for this site."""
    like, total, read, previous = given.like._replace(schedules=[]), None, 0, -1
    weights = _weights(job, number, chosen)
    tokens = {(x.job, x.number): x.token for x in chosen.delivered()}
    for place, weight in weights.items():
        is_mine = place == (job.joint.job, number)
        known = given.means.get(place) if is_mine else given.means.pop(place, None)
        try:
            mean, stamp = known or _read(job, place, like)
        except Refused as error:
            return ReadFailure(place, str(error))
        if not rounds.versions_match(stamp.token, tokens.get(place, "")):
            return ReadFailure(
                place, f"site {place[0]} has written its message for round {place[1]} again"
            )
        # All readers reach the same verdict. With a quorum, the site that decided the round has checked this
        # already.
        if not chosen.deliveries and not rounds.versions_match(stamp.version, chosen.before):
            left = [other for other in chosen.jobs if other != place[0]]
            return sum_messages(job, number, chosen._replace(jobs=left), given)
        read += 0 if is_mine and given.written else bytes_of(mean)
        total = job.programs.add(total, mean, weight, is_same_site=place[0] == previous)
        previous, mean, known = place[0], None, None
        jax.block_until_ready(total)  # The next message needs the memory of this one.
    return WeightedSum(total, sum(weights.values()), read, chosen.jobs)


def _weights(job: SiteContext, number: int, chosen: Round) -> dict[MessageId, float]:
    """The weights of the messages of a round, in the order of their sites."""
    if deliveries := chosen.delivered():
        # If no site has taken a step, all model deltas are zero, and so is their mean.
        is_idle = not any(x.weight for x in deliveries)
        return {(x.job, x.number): x.weight + is_idle for x in deliveries if x.weight or is_idle}
    weights = neighbors.weights_of_members(job.joint, number, chosen.jobs, last=job.counted.last)
    return {(member, number): weight for member, weight in weights.items()}


def abstract_like(tree: PyTree) -> Any:
    """Returns the shapes, dtypes and shardings of arrays, so that the arrays themselves can be donated."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), tree)
