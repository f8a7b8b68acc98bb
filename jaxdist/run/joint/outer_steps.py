"""Takes the outer steps of a run together with other jobs; see `jd.Joint`."""

import contextlib
import math
import time
from functools import partial

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint.host_copies import SMALL_BYTES
from jaxdist.errors import NoRoom, Refused
from jaxdist.joint import agreement, message_metadata, messages, rounds
from jaxdist.joint.message_metadata import Stamp
from jaxdist.joint.rounds import Round
from jaxdist.processes import coordinator, host_memory, keepalive
from jaxdist.run.joint import recovery
from jaxdist.run.joint.cross_site_mean import (
    Contribution,
    Decision,
    Fault,
    Job,
    Total,
    by_first,
    contribute,
    total_of,
    wait,
)
from jaxdist.run.joint.maintenance import Upkeep
from jaxdist.run.joint.recovery import NOTHING, Unreadable, Way
from jaxdist.run.joint.round_state import Position
from jaxdist.run.joint.round_timer import RoundStart, RoundTimer, part_of_round
from jaxdist.run.joint.site_share import SiteShare
from jaxdist.run.loop.hooks import HookResult, StopRequested

ADVICE_SECONDS = 120.0  # of waiting for an outer state, until the user hears what to do if all wait


class OuterSteps:
    """The outer steps that a run takes together with other jobs.

    Attributes:
      position: where the run is between them, for its checkpoints.
      last: the last round of the training and the state after it; None before that.
    """

    def __init__(self, job: Job, upkeep: Upkeep, position: Position, examples: int) -> None:
        self.position = position
        self.last: tuple[int, State] | None = None
        self._job, self._upkeep, self._examples = job, upkeep, examples
        self._present = {*range(job.joint.jobs)}
        self._error = None  # of compression
        self._writing = self._waiting = 0.0  # seconds of the outer step before
        self._share = SiteShare(job.joint, None, job.context.log)
        self._start = RoundStart(job.joint.round_seconds or 0.0)
        self._timer = RoundTimer(
            job.joint.round_seconds or 0.0, lambda look: by_first(self._exchange("time"), look)
        )

    def due(self, step: int) -> bool:
        """Whether there is an outer step after this number of steps; call it once after each call."""
        counted = self._job.counted
        if counted.is_timed:
            return step == counted.steps or self._timer.is_over(step)
        return step % counted.period == 0

    def begin(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Takes the outer step at which this job was stopped, or goes on where the others are.

        Args:
          state: with which the run begins; it is donated.
          step: of the state.
          stop: `stop()`: whether the user has stopped this job.
        """
        job = self._job
        # The other programs need the shapes of a message.
        jax.eval_shape(job.programs.message, state)
        self.position = self.position.with_round(step, job.counted.period)
        taken = self.position.round[0]
        if coordinator.is_first():
            rounds.prepare(job.shared)
        if by_first(self._exchange("begin"), lambda: recovery.is_ahead(job, taken)):
            self._lead(state)
        fields = by_first(self._exchange("begin"), lambda: rounds.read(job.shared, taken))
        before = fields and Round(*fields)
        self._present = before.members() if before else self._present
        self._share = SiteShare(job.joint, before if taken else Round([]), job.context.log)
        if self.position.is_due:
            return self.take(state, step, stop)
        self._start.note(time.monotonic())
        self._timer.begin(step, spent=math.inf if taken else 0.0)
        return self._going_on(state, step, stop)

    def take(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Takes an outer step together with the other jobs; see `begin`."""
        taken = self._take(state, step, stop)
        # Its last steps were late for the round of slower jobs: they count in one to which it adds none.
        while taken.step == self._job.counted.steps and not (self.last or taken.is_stopped):
            taken = self._take(taken.state, taken.step, stop)._replace(metrics=taken.metrics)
        return taken

    def _take(self, state: State, step: int, stop: StopRequested) -> HookResult:
        job, began = self._job, time.monotonic()
        _, version, (taken, first) = self.position
        number, steps = taken + 1, step - first
        self.position = self.position._replace(is_due=True)
        stamp = Stamp(version, 0, step, steps, steps * self._examples, waited_seconds=self._waiting)
        given, decision, waits = self._met(number, state, stamp, stop)
        if decision is None:
            return HookResult(state, step, is_stopped=True)
        chosen, total, after = decision
        self._check_length(number, chosen)
        is_same, is_member = rounds.same(chosen.before, version), job.joint.job in chosen.jobs
        is_late = not (is_member or (job.joint.is_lockstep and chosen.jobs))
        self._start.note(time.monotonic(), after=max(after, waits) if is_member else after)
        self._error = given.error if is_same and (is_member or is_late) else None
        line = {"outer_bytes_written": given.written, "outer_waiting_seconds": self._waiting}
        if not is_same:
            job.context.log(f"step {step}: this site has a different model from the others")
        elif not is_late:
            total = total or total_of(job, number, chosen, given)
        given.means.clear()
        if is_late or not is_same or total is None:
            result = self._rejoined(state, step, stop)
        elif isinstance(total, Fault):
            job.context.log(f"step {step}: a message cannot be read: {total.why}")
            result = self._rejoined(state, step, stop, Unreadable(message=number))
        else:
            after_step = job.counted.step_after(number, chosen)
            state = job.programs.take(state, total.sum, total.weight, after_step)
            total, decision = total._replace(sum=None), None  # a snapshot needs its memory
            result = self._stepped(state, step, stop, chosen, total, given)
        if given.written and not self.last:
            self._upkeep.tidy(number)
        if not job.joint.is_lockstep:
            line |= {"outer_local_steps": steps, "outer_share": self._share.gained()}
        line |= {**result.metrics, "outer_seconds": round(time.monotonic() - began, 3)}
        return result._replace(metrics=line)

    def _met(
        self, number: int, state: State, stamp: Stamp, stop: StopRequested
    ) -> tuple[Contribution, Decision | None, float]:
        """Sends the message of a round and waits for its end; also returns when that wait has begun."""
        job, others, began = self._job, self._exchange("outer step"), None
        while True:
            given = contribute(job, number, state, others, stamp=stamp, error=self._error)
            verifies, began = began is None and bool(given.written), began or time.monotonic()
            end = wait(
                job, number, others, stop, given=given, due=self._start.due, verifies=verifies
            )
            if not isinstance(end, Fault):
                self._writing, self._waiting = given.seconds, round(time.monotonic() - began, 3)
                return given, end, began
            job.context.log(f"step {stamp.step}: this site writes its message again: {end.why}")
            given.means.clear()

    def _stepped(
        self,
        state: State,
        step: int,
        stop: StopRequested,
        chosen: Round,
        total: Total,
        given: Contribution,
    ) -> HookResult:
        """Goes on with the state after the outer step of a round."""
        job, number = self._job, self.position.round[0] + 1
        members = chosen._replace(jobs=total.jobs).members()
        self._report(step, members, chosen)
        if job.counted.step_after(number, chosen) > step:
            state, step = recovery.skipped(job, state, number, chosen, given.like), chosen.step
        jax.block_until_ready(state)
        if given.stamp.size_bytes > SMALL_BYTES:
            host_memory.release()  # that of the messages
        self._arrive(state, number, step, chosen)
        by = total.jobs[0] if chosen.by < 0 else chosen.by
        self._store(state, number, by, is_asked=bool(chosen.absent))
        line = {"outer_jobs": len(members), "outer_bytes_read": total.read}
        if given.written and job.joint.job in total.jobs:
            return HookResult(state, step, line)
        return self._going_on(state, step, stop)._replace(metrics=line)

    def _arrive(self, state: State, number: int, step: int, chosen: Round) -> None:
        """Notes that this job has the outer parameters after a round, and begins the next."""
        counted = self._job.counted
        self.position = Position(False, chosen.version, (number, step))
        self.last = (number, state) if counted.step_after(number, chosen) == counted.steps else None
        self._share.reach(chosen, is_last=bool(self.last))
        spent = time.monotonic() - self._start.earliest + self._writing
        self._timer.begin(step, spent=spent, part=part_of_round(chosen, counted.steps))

    def _check_length(self, number: int, chosen: Round) -> None:
        """Refuses to go on after the others have passed the last step of this job."""
        job = self._job
        if job.counted.step_after(number, chosen) > job.counted.steps:
            steps = agreement.opened(job.shared.root, job.shared.key)[1].get(agreement.STEPS)
            raise Refused(
                f"another site has extended the training in {job.shared.root} beyond the "
                f"{job.counted.steps:,} steps of this one: start it again with steps={steps}"
            )

    def end(self) -> None:
        """After the last round, removes what nobody needs any more."""
        if self.last is None:
            return
        job, (last, state) = self._job, self.last
        self._upkeep.wait()

        def is_stored() -> bool | None:
            with contextlib.suppress(NoRoom):
                job.context.assert_lock_held()
                stored = messages.snapshots(job.shared, most=last)
                return any(n == last and messages.is_stored(job.shared, by, n) for n, by in stored)

        if (is_there := by_first(self._exchange("last round"), is_stored)) is None:
            return  # the user has removed the folder already
        if not is_there:
            self._save(state, last)
            self._upkeep.wait()
        if coordinator.is_first():
            mine = message_metadata.message_folder(job.joint.job)
            sent = message_metadata.stored(job.shared, mine)[-1:]  # `jaxdist status` shows it
            newest = min(
                [last, *(n for n in sent if message_metadata.read_stamp(job.shared, mine, n))]
            )
            for folder, oldest in (
                (mine, newest),
                (message_metadata.snapshot_folder(job.joint.job), last),
            ):
                messages.prune(
                    job.shared, folder, oldest, assert_lock_held=job.context.assert_lock_held
                )
            rounds.forget(job.shared, last)

    def _exchange(self, name: str) -> keepalive.Exchange:
        others = keepalive.exchange(name, self._job.context.heartbeat)
        others.collect(None)  # forgets the messages of the exchange before
        return others

    def _going_on(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Goes on at this step, or where the others are if they do not wait for this job."""
        job, (_, version, (taken, _)) = self._job, self.position

        def is_apart() -> bool:
            if recovery.is_apart(job, taken, version):
                return True
            before = rounds.read(job.shared, taken) if job.joint.is_lockstep else None
            if before and job.joint.job not in before.jobs:
                rounds.ask(job.shared, job.joint.job, taken + 1)
            return False

        if by_first(self._exchange("going on"), is_apart):
            return self._rejoined(state, step, stop)
        return HookResult(state, step)

    def _rejoined(
        self, state: State, step: int, stop: StopRequested, unreadable: Unreadable = NOTHING
    ) -> HookResult:
        """Goes on with the model of the others, at their step; waits until that is stored."""
        job, position = self._job, self.position
        taken = position.round[0]
        others = self._exchange("rejoin")
        began, last_line = time.monotonic(), ""
        for pause in rounds.pauses(job.shared.root):
            look = partial(recovery.way, job, taken, position.version, unreadable)
            if (known := by_first(others, look)) is None:
                if stop():
                    return HookResult(state, step, is_stopped=True)
                line = f"step {step}: waiting until another site has stored its outer state"
                if time.monotonic() - began > min(job.joint.deadline_seconds, ADVICE_SECONDS):
                    line += (
                        f"; if all wait, stop them, remove all but {agreement.RECORD} from "
                        f"{job.shared.root}, and start them again"
                    )
                if line != last_line:
                    job.context.log(last_line := line)
                job.context.heartbeat()
                time.sleep(pause)
                continue
            way = Way(*known)
            number, newest = way.begin + len(way.rounds), Round(*way.newest)
            self._check_length(number, newest)
            if number > taken + position.is_due:
                self._start.note(time.monotonic())
            new = recovery.followed(job, state, way, step=step)
            if isinstance(new, Unreadable):
                if way.stored_by < 0 and not position.is_due:
                    # It repeats its steps instead, and with them writes its damaged messages again.
                    return HookResult(state, step)
                unreadable = unreadable.and_more(new)
                continue
            later = job.counted.step_after(number, newest)
            step = max(step, later) if job.counted.is_timed else later
            self._present = newest.members()
            self._arrive(new, number, step, newest)
            job.context.log(
                f"the other sites are at step {later}: this one continues from there, with their parameters"
            )
            return HookResult(new, step)
        raise AssertionError("there is always another pause")

    def _lead(self, state: State) -> None:
        """Stores the outer state of this job in a folder that has lost it, so that all go on from it."""
        job, (_, version, (taken, step)) = self._job, self.position
        self._save(state, taken)
        self._upkeep.wait()
        if coordinator.is_first():
            rounds.decide(job.shared, taken, Round([job.joint.job], version, version, step=step))

    def _store(self, state: State, number: int, by: int, *, is_asked: bool) -> None:
        """Stores the outer state now and then, and for a job that needs it; the job `by` does so."""
        joint, counted = self._job.joint, self._job.counted
        is_due = self.last or (
            joint.topology is None and (is_asked or number % counted.snapshots == 0)
        )
        if is_due and by == joint.job:
            self._save(state, number)

    def _save(self, state: State, number: int) -> None:
        programs, version = self._job.programs, self.position.version

        def outer_state() -> dict[str, object]:
            return {"agreed": programs.agreed(state), "schedules": programs.schedules(state)}

        self._upkeep.store(number, outer_state, version)

    def _report(self, step: int, members: set[int], chosen: Round) -> None:
        """Says which jobs are left out, and which take part again."""
        joint, log = self._job.joint, self._job.context.log
        ignored = chosen.ignored_jobs() - members  # they have come, and their messages are named
        if joint.job not in members | ignored:
            log(
                f"step {step}: the other sites did not wait for this one, which takes their outer step"
            )
        for absent in sorted(self._present - {*members, *ignored, joint.job}):
            was_awaited = joint.is_lockstep and absent not in chosen.absent
            why = f"within {joint.deadline_seconds:g} s" if was_awaited else "in time"
            log(f"step {step}: site {absent} is left out until it is back: it did not come {why}")
        for back in sorted(members - self._present - {joint.job}):
            log(f"step {step}: site {back} takes part again")
        self._present = members | (ignored & self._present)
