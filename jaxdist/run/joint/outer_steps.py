"""Takes the outer steps of a run together with other sites; see `jd.Joint`."""

import contextlib
import math
import time
from functools import partial

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint.host_copies import SMALL_BYTES
from jaxdist.errors import NoRoom, Refused
from jaxdist.joint import agreement, message_metadata, messages, rounds
from jaxdist.joint.message_metadata import Metadata
from jaxdist.joint.rounds import Round
from jaxdist.processes import coordinator, host_memory, keepalive
from jaxdist.run.joint import recovery
from jaxdist.run.joint.cross_site_mean import (
    Contribution,
    Decision,
    ReadFailure,
    SiteContext,
    WeightedSum,
    contribute,
    on_first_process,
    sum_messages,
    wait,
)
from jaxdist.run.joint.maintenance import Maintenance
from jaxdist.run.joint.recovery import NOTHING, RecoveryPlan, Unreadable
from jaxdist.run.joint.round_state import RoundState
from jaxdist.run.joint.round_timer import RoundStart, RoundTimer, part_of_round
from jaxdist.run.joint.site_share import SiteShare
from jaxdist.run.loop.hooks import HookResult, StopRequested

# After waiting this long for an outer state, the site tells the user how to resolve a deadlock.
ADVICE_SECONDS = 120.0


class OuterSteps:
    """The outer steps that a run takes together with other sites.

    Attributes:
      position: the current round, which checkpoints store.
      last: the last round of the training and the state after it; None until it is reached.
    """

    def __init__(
        self, job: SiteContext, upkeep: Maintenance, position: RoundState, examples: int
    ) -> None:
        self.position = position
        self.last: tuple[int, State] | None = None
        self._job, self._upkeep, self._examples = job, upkeep, examples
        self._present = {*range(job.joint.jobs)}
        self._error = None  # The residual of error feedback.
        # The seconds that the previous outer step spent writing and waiting.
        self._writing = self._waiting = 0.0
        self._share = SiteShare(job.joint, None, job.context.log)
        self._start = RoundStart(job.joint.round_seconds or 0.0)
        self._timer = RoundTimer(
            job.joint.round_seconds or 0.0,
            lambda look: on_first_process(self._exchange("time"), look),
        )

    def due(self, step: int) -> bool:
        """Whether an outer step is due after this step.

        Call it once after each call of the compiled step.
        """
        counted = self._job.counted
        if counted.is_timed:
            return step == counted.steps or self._timer.is_over(step)
        return step % counted.period == 0

    def begin(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Takes the outer step at which this site was stopped, or catches up with the others.

        Args:
          state: the state that the run starts from; it is donated.
          step: the number of steps that the state has taken.
          stop: returns whether this site has been asked to stop.
        """
        job = self._job
        # The other programs need the shapes of a message.
        jax.eval_shape(job.programs.message, state)
        self.position = self.position.with_round(step, job.counted.period)
        taken = self.position.round[0]
        if coordinator.is_first():
            rounds.prepare(job.shared)
        if on_first_process(self._exchange("begin"), lambda: recovery.is_ahead(job, taken)):
            self._lead(state)
        fields = on_first_process(self._exchange("begin"), lambda: rounds.read(job.shared, taken))
        before = fields and Round(*fields)
        self._present = before.members() if before else self._present
        self._share = SiteShare(job.joint, before if taken else Round([]), job.context.log)
        if self.position.is_due:
            return self.take(state, step, stop)
        self._start.note(time.monotonic())
        self._timer.begin(step, spent=math.inf if taken else 0.0)
        return self._going_on(state, step, stop)

    def take(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Takes an outer step together with the other sites; see `begin`."""
        taken = self._take(state, step, stop)
        # If this site's last update missed the round of slower sites, it counts in a further round, to which
        # the site sends nothing new.
        while taken.step == self._job.counted.steps and not (self.last or taken.is_stopped):
            taken = self._take(taken.state, taken.step, stop)._replace(metrics=taken.metrics)
        return taken

    def _take(self, state: State, step: int, stop: StopRequested) -> HookResult:
        job, began = self._job, time.monotonic()
        _, version, (taken, first) = self.position
        number, steps = taken + 1, step - first
        self.position = self.position._replace(is_due=True)
        stamp = Metadata(
            version, 0, step, steps, steps * self._examples, waited_seconds=self._waiting
        )
        given, decision, waits = self._met(number, state, stamp, stop)
        if decision is None:
            return HookResult(state, step, is_stopped=True)
        chosen, total, after = decision
        self._check_length(number, chosen)
        is_same, is_member = (
            rounds.versions_match(chosen.before, version),
            job.joint.job in chosen.jobs,
        )
        is_late = not (is_member or (job.joint.is_lockstep and chosen.jobs))
        self._start.note(time.monotonic(), after=max(after, waits) if is_member else after)
        self._error = given.error if is_same and (is_member or is_late) else None
        line = {"outer_bytes_written": given.written, "outer_waiting_seconds": self._waiting}
        if not is_same:
            job.context.log(f"step {step}: this site has a different model from the others")
        elif not is_late:
            total = total or sum_messages(job, number, chosen, given)
        given.means.clear()
        if is_late or not is_same or total is None:
            result = self._rejoined(state, step, stop)
        elif isinstance(total, ReadFailure):
            job.context.log(f"step {step}: a message cannot be read: {total.why}")
            result = self._rejoined(state, step, stop, Unreadable(message=number))
        else:
            after_step = job.counted.step_after(number, chosen)
            state = job.programs.take(state, total.sum, total.weight, after_step)
            total, decision = total._replace(sum=None), None  # A snapshot needs this memory.
            result = self._stepped(state, step, stop, chosen, total, given)
        if given.written and not self.last:
            self._upkeep.tidy(number)
        if not job.joint.is_lockstep:
            line |= {"outer_local_steps": steps, "outer_share": self._share.gained()}
        line |= {**result.metrics, "outer_seconds": round(time.monotonic() - began, 3)}
        return result._replace(metrics=line)

    def _met(
        self, number: int, state: State, stamp: Metadata, stop: StopRequested
    ) -> tuple[Contribution, Decision | None, float]:
        """Sends the message of a round and waits for the decision. Also returns when the wait began."""
        job, others, began = self._job, self._exchange("outer step"), None
        while True:
            given = contribute(job, number, state, others, stamp=stamp, error=self._error)
            verifies, began = began is None and bool(given.written), began or time.monotonic()
            end = wait(
                job, number, others, stop, given=given, due=self._start.due, verifies=verifies
            )
            if not isinstance(end, ReadFailure):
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
        total: WeightedSum,
        given: Contribution,
    ) -> HookResult:
        """Finishes a round after its outer step has been applied."""
        job, number = self._job, self.position.round[0] + 1
        members = chosen._replace(jobs=total.jobs).members()
        self._report(step, members, chosen)
        if job.counted.step_after(number, chosen) > step:
            state, step = recovery.skip_ahead(job, state, number, chosen, given.like), chosen.step
        jax.block_until_ready(state)
        if given.stamp.size_bytes > SMALL_BYTES:
            host_memory.release()  # The messages are no longer needed.
        self._arrive(state, number, step, chosen)
        by = total.jobs[0] if chosen.by < 0 else chosen.by
        self._store(state, number, by, is_asked=bool(chosen.absent))
        line = {"outer_jobs": len(members), "outer_bytes_read": total.read}
        if given.written and job.joint.job in total.jobs:
            return HookResult(state, step, line)
        return self._going_on(state, step, stop)._replace(metrics=line)

    def _arrive(self, state: State, number: int, step: int, chosen: Round) -> None:
        """Records that this site has the outer parameters of a finished round, and begins the next round."""
        counted = self._job.counted
        self.position = RoundState(False, chosen.version, (number, step))
        self.last = (number, state) if counted.step_after(number, chosen) == counted.steps else None
        self._share.reach(chosen, is_last=bool(self.last))
        spent = time.monotonic() - self._start.earliest + self._writing
        self._timer.begin(step, spent=spent, part=part_of_round(chosen, counted.steps))

    def _check_length(self, number: int, chosen: Round) -> None:
        """Raises an error if the others have passed the last step of this site."""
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

        if (is_there := on_first_process(self._exchange("last round"), is_stored)) is None:
            return  # The user has removed the folder already.
        if not is_there:
            self._save(state, last)
            self._upkeep.wait()
        if coordinator.is_first():
            mine = message_metadata.message_folder(job.joint.job)
            # `jaxdist status` shows the last message, so it stays.
            sent = message_metadata.stored(job.shared, mine)[-1:]
            newest = min(
                [last, *(n for n in sent if message_metadata.read_metadata(job.shared, mine, n))]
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
        others.collect(None)  # This discards the messages of the previous exchange.
        return others

    def _going_on(self, state: State, step: int, stop: StopRequested) -> HookResult:
        """Continues at this step, or catches up with the others if they are not waiting for this site."""
        job, (_, version, (taken, _)) = self._job, self.position

        def is_apart() -> bool:
            if recovery.must_catch_up(job, taken, version):
                return True
            before = rounds.read(job.shared, taken) if job.joint.is_lockstep else None
            if before and job.joint.job not in before.jobs:
                rounds.ask(job.shared, job.joint.job, taken + 1)
            return False

        if on_first_process(self._exchange("going on"), is_apart):
            return self._rejoined(state, step, stop)
        return HookResult(state, step)

    def _rejoined(
        self, state: State, step: int, stop: StopRequested, unreadable: Unreadable = NOTHING
    ) -> HookResult:
        """Adopts the model and the step of the others, after waiting until they have stored it."""
        job, position = self._job, self.position
        taken = position.round[0]
        others = self._exchange("rejoin")
        began, last_line = time.monotonic(), ""
        for pause in rounds.poll_intervals(job.shared.root):
            look = partial(recovery.plan_recovery, job, taken, position.version, unreadable)
            if (known := on_first_process(others, look)) is None:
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
            way = RecoveryPlan(*known)
            number, newest = way.begin + len(way.rounds), Round(*way.newest)
            self._check_length(number, newest)
            if number > taken + position.is_due:
                self._start.note(time.monotonic())
            new = recovery.catch_up(job, state, way, step=step)
            if isinstance(new, Unreadable):
                if way.stored_by < 0 and not position.is_due:
                    # The site repeats its steps instead, and so writes its damaged messages again.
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
        """Stores the outer state of this site in a folder that has lost it, so that all continue from it."""
        job, (_, version, (taken, step)) = self._job, self.position
        self._save(state, taken)
        self._upkeep.wait()
        if coordinator.is_first():
            rounds.decide(job.shared, taken, Round([job.joint.job], version, version, step=step))

    def _store(self, state: State, number: int, by: int, *, is_asked: bool) -> None:
        """Stores the outer state periodically, and when a returning site needs it.

        Only the site `by` does so.
        """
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
        """Logs which sites are left out, and which take part again."""
        joint, log = self._job.joint, self._job.context.log
        # These sites did arrive, and their invalid messages have been logged already.
        ignored = chosen.ignored_jobs() - members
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
