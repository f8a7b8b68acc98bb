"""Takes the outer steps of a run together with other jobs; see `jd.Joint`."""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint import async_save
from jaxdist.errors import NoRoom, Refused
from jaxdist.execution.trainer import Trainer
from jaxdist.joint import agreement, messages, rounds
from jaxdist.joint.messages import Stamp
from jaxdist.joint.rounds import Round
from jaxdist.joint.settings import Joint
from jaxdist.processes import keepalive
from jaxdist.run.experiment import Experiment
from jaxdist.run.jobs import rejoining
from jaxdist.run.jobs.outer_means import Job, by_first, contribute, rounds_of, total_of, wait
from jaxdist.run.jobs.outer_programs import outer_programs
from jaxdist.run.jobs.position import Position
from jaxdist.run.jobs.rejoining import NOTHING, Unreadable, Way
from jaxdist.run.record import folder_lock
from jaxdist.run.saved_state import CHECKPOINTS

Say = Callable[[str], None]
Stop = Callable[[], bool]


class Taken(NamedTuple):
    """Where a run goes on after it has met the other jobs.

    Attributes:
      state: at `step`.
      step: the step of the run. It may be a later one, if the others are ahead.
      line: metrics of the outer step.
      is_stopped: whether the user has stopped this job while it waited for others; the outer step is still to
        be taken.
    """

    state: State
    step: int
    line: Mapping[str, float] = {}
    is_stopped: bool = False


@contextlib.contextmanager
def job_locked(
    joint: Joint | None, *, say: Say, now: Callable[[], tuple[str, int]]
) -> Iterator[Callable[[], None]]:
    """Refuses a second run with the number of this job, as long as the first one goes on.

    Yields:
      `check()`: raises an error if the folder of the jobs was removed, renamed or unmounted since.
    """
    if joint is None:
        yield lambda: None
        return
    with contextlib.ExitStack() as held:
        try:
            folder = joint.root / "jobs" / str(joint.job)
            check = held.enter_context(folder_lock.locked(folder, say=say, now=now))
        except Refused as error:
            raise Refused(
                f"job {joint.job} of {joint.jobs} can not begin: {str(error).removeprefix('--workdir ')}; "
                "every job needs its own number"
            ) from None
        yield check


@contextlib.contextmanager
def taking(
    experiment: Experiment,
    trainer: Trainer,
    folder: Path,
    position: Position,
    *,
    check: Callable[[], None],
    say: Say,
    moved: Callable[[], None],
) -> Iterator["OuterSteps | None"]:
    """Prepares the outer steps of a run; None if it trains without other jobs.

    Args:
      experiment: the share of this job.
      trainer: of the run.
      folder: of the run.
      position: with which it begins.
      check: see `job_locked`.
      say: called with each line for the user.
      moved: called whenever any process gets on, or has looked for the other jobs.
    """
    joint = experiment.joint
    if joint is None:
        yield None
        return
    counted, programs = rounds_of(experiment), outer_programs(trainer, joint.compressor)
    checkpoints = folder / CHECKPOINTS
    job = Job(joint, joint.root, checkpoints, counted, programs, check, moved, say)

    def keep(stored: list[int]) -> list[int]:
        return stored[-1:] if counted.last in stored else stored[-2:]

    snapshots = messages.snapshot_folder(job.root, joint.job)
    with async_save.saving(
        snapshots, keep=keep, method="joint", check=check, moved=moved, name="snapshot"
    ) as saver:
        outer = OuterSteps(job, saver, position)
        yield outer
        outer.end()


class OuterSteps:
    """The outer steps that a run takes together with other jobs.

    Attributes:
      position: where the run is between them, for its checkpoints.
    """

    def __init__(self, job: Job, saver: async_save.Saver, position: Position) -> None:
        self.position = position
        self._job, self._saver = job, saver
        self._present = {*range(job.joint.jobs)}
        self._last: State | None = None  # after the last round

    def due(self, step: int) -> bool:
        """Whether there is an outer step after this number of steps."""
        return step % self._job.counted.period == 0

    def begin(self, state: State, step: int, stop: Stop) -> Taken:
        """Takes the outer step at which this job was stopped, or goes on where the others are.

        Args:
          state: with which the run begins; it is donated.
          step: of the state.
          stop: `stop()`: whether the user has stopped this job.
        """
        job = self._job
        jax.eval_shape(
            job.programs.message, state
        )  # the other programs need the shapes of a message
        taken = step // job.counted.period - self.position.is_due
        if by_first(self._exchange("begin"), lambda: rejoining.is_ahead(job, taken)):
            self._lead(state, taken)
        elif jax.process_index() == 0 and (before := rounds.read(job.root, taken)):
            self._present = {*before.jobs}
        if self.position.is_due:
            return self.take(state, step, stop)
        return self._going_on(state, step, stop)

    def take(self, state: State, step: int, stop: Stop) -> Taken:
        """Takes an outer step together with the other jobs; see `begin`."""
        job, began, version = self._job, time.monotonic(), self.position.version
        number = step // job.counted.period
        self.position = Position(True, version)
        others = self._exchange("outer step")
        given = contribute(job, number, state, others, version=version)
        waits = time.monotonic()
        chosen = wait(job, number, others, stop, version=version)
        waited = time.monotonic() - waits
        if chosen is None:
            return Taken(state, step, is_stopped=True)
        if not rounds.same(chosen.before, version):
            job.say(f"step {step}: this job has another model than the others")
            return self._rejoined(state, step, stop)
        try:
            total = total_of(job, number, chosen, given)
        except Refused as error:
            job.say(f"step {step}: a message can not be read: {error}")
            return self._rejoined(state, step, stop, Unreadable(message=number))
        state = job.programs.take(state, total.sum, total.weight)
        self.position = Position(False, chosen.version)
        self._report(step, total.jobs)
        self._store(state, number, total.jobs[0], is_asked=bool(chosen.absent))
        jax.block_until_ready(state.step)
        line = {
            "outer_jobs": len(total.jobs),
            "outer_bytes_written": given.written,
            "outer_bytes_read": total.read,
            "outer_waiting_seconds": round(waited, 3),
            "outer_seconds": round(time.monotonic() - began, 3),
        }
        if given.written and job.joint.job in total.jobs:
            return Taken(state, step, line)
        return self._going_on(state, step, stop)._replace(line=line)

    def end(self) -> None:
        """After the last round, removes what nobody needs any more."""
        job, last = self._job, self._job.counted.last
        if self._last is None:
            return
        self._saver.wait()

        def is_stored() -> bool | None:
            with contextlib.suppress(NoRoom):
                job.check()
                stored = messages.snapshots(job.root, most=last)
                return any(number == last for number, _ in stored)

        if (is_there := by_first(self._exchange("last round"), is_stored)) is None:
            return  # the user has removed the folder already
        if not is_there:
            self._save(self._last, last)
            self._saver.wait()
        if jax.process_index() == 0:
            messages.prune(job.root, job.joint.job, last, check=job.check)
            rounds.forget(job.root, last)

    def _exchange(self, name: str) -> keepalive.Exchange:
        others = keepalive.exchange(name, self._job.moved)
        others.collect(None)  # forgets the messages of the exchange before
        return others

    def _going_on(self, state: State, step: int, stop: Stop) -> Taken:
        """Goes on at this step, or where the others are if they do not wait for this job."""
        job, version = self._job, self.position.version
        taken = step // job.counted.period

        def is_apart() -> bool:
            if rejoining.is_apart(job, taken, version):
                return True
            if (before := rounds.read(job.root, taken)) and job.joint.job not in before.jobs:
                rounds.ask(job.root, job.joint.job, taken + 1)
            return False

        if by_first(self._exchange("going on"), is_apart):
            return self._rejoined(state, step, stop)
        return Taken(state, step)

    def _rejoined(
        self, state: State, step: int, stop: Stop, unreadable: Unreadable = NOTHING
    ) -> Taken:
        """Goes on with the model of the others, at their step; waits until that is stored."""
        job, position = self._job, self.position
        taken = step // job.counted.period - position.is_due
        others = self._exchange("rejoin")
        is_reported = False
        for pause in rounds.pauses(job.root):
            look = partial(rejoining.way, job, taken, position.version, unreadable)
            if (known := by_first(others, look)) is None:
                if stop():
                    return Taken(state, step, is_stopped=True)
                if not is_reported:
                    is_reported = True
                    job.say(
                        f"step {step}: waiting until another job has stored its outer state; if all wait, "
                        f"stop them, remove all but {agreement.RECORD} from {job.root}, and start them again"
                    )
                job.moved()
                time.sleep(pause)
                continue
            way = Way(*known)
            new = rejoining.followed(job, state, way)
            if isinstance(new, Unreadable):
                if way.stored_by < 0 and not position.is_due:
                    # It repeats its steps instead, and with them writes its damaged messages again.
                    return Taken(state, step)
                unreadable = unreadable.and_more(new)
                continue
            number, newest = way.begin + len(way.rounds), Round(*way.newest)
            self.position, self._present = Position(False, newest.version), {*newest.jobs}
            self._last = new if number == job.counted.last else None
            step = number * job.counted.period
            job.say(
                f"the other jobs are at step {step}: this one goes on from there, with their parameters"
            )
            return Taken(new, step)
        raise AssertionError("there is always another pause")

    def _lead(self, state: State, taken: int) -> None:
        """Stores the outer state of this job in a folder that has lost it, so that all go on from it."""
        job = self._job
        self._save(state, taken)
        self._saver.wait()
        if jax.process_index() == 0:
            version = self.position.version
            rounds.decide(job.root, taken, Round([job.joint.job], version, version))

    def _store(self, state: State, number: int, first: int, *, is_asked: bool) -> None:
        """Stores the outer state now and then, and for a job that needs it; the first member does so."""
        joint, counted = self._job.joint, self._job.counted
        is_last = number == counted.last
        self._last = state if is_last else None
        is_due = is_last or (
            joint.topology is None and (is_asked or number % counted.snapshots == 0)
        )
        if is_due and first == joint.job:
            self._save(state, number)

    def _save(self, state: State, number: int) -> None:
        programs, stamp = self._job.programs, Stamp(self.position.version, number)
        schedules = programs.message(state)[0].schedules
        stored = {"agreed": programs.agreed(state), "schedules": schedules}
        self._saver.save(number, stored, stamp._asdict())

    def _report(self, step: int, members: list[int]) -> None:
        """Says which jobs are left out, and which take part again."""
        joint, say = self._job.joint, self._job.say
        if joint.job not in members:
            say(
                f"step {step}: the other jobs did not wait for this one, which takes their outer step"
            )
        for absent in sorted(self._present - {*members, joint.job}):
            say(
                f"step {step}: job {absent} is left out until it is back: it did not come within "
                f"{joint.deadline_seconds:g} s"
            )
        for back in sorted({*members} - self._present - {joint.job}):
            say(f"step {step}: job {back} takes part again")
        self._present = {*members}
