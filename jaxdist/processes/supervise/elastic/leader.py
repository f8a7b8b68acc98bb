"""Leads an elastic job: starts each attempt with the live launchers, and decides what comes next."""

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jaxdist.processes.lifecycle import exits, protocol, watchdog
from jaxdist.processes.supervise import launch, status
from jaxdist.processes.supervise.diagnosis import AttemptEnd
from jaxdist.processes.supervise.elastic import attempt_outcome, attempts, launchers, world_sizes
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.host_pool import HostPool, worth_restarting
from jaxdist.processes.supervise.elastic.launchers import Launcher
from jaxdist.processes.supervise.elastic.member import Member
from jaxdist.processes.supervise.failures import Failures, pause_seconds
from jaxdist.storage import file_lock, paths

# The end of one process makes others fail at once, so the leader waits this long for the first report.
SETTLE_SECONDS = 0.2
# The first attempt waits this long for launchers that still import JAX.
IMPORT_SECONDS = 60.0
# The lock of a run whose host is gone stays for a while: an NFS server frees it after some 90 s.
UNLOCK_SECONDS = 180.0
LOOK_SECONDS = 0.5
# A process that fails this many times in a row, without a new checkpoint, is left out for a while.
OFTEN = 3


@dataclass
class Leader:
    """The state and the control loop of the launcher that leads an elastic job.

    Attributes:
      member: this launcher.
      offers: chooses the number of processes.
      check: raises an error if another launcher leads.
      event: logs an event.
      failures: the failures in a row without a new checkpoint.
      look: finds the live launchers.
      known: all launchers that it has seen, by token.
      suspect: the launcher whose process caused the last failure.
      excused: the last error that was blamed on a host, whose processes were therefore paused.
      cause: why the next attempt may have another number of processes.
      processes: the number of processes of the last attempt.
      code: the exit code if this launcher leaves.
    """

    member: Member
    offers: HostPool
    check: Callable[[], None]
    event: Callable[..., None]
    failures: Failures
    look: Callable[[float], dict[str, Launcher]]
    known: dict[str, Launcher] = field(default_factory=dict)
    suspect: str = ""
    excused: Any = None
    cause: str = ""
    processes: int = 0
    code: int = 0

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.member.folder

    def lead(self, attempt: Attempt) -> Attempt:
        """Leads until the job is over, or continues without this launcher; returns the last attempt."""
        self.processes = attempt.processes
        for token in attempt.ranks:  # These are the ranks of an earlier leader, which may be gone.
            if launcher := launchers.read(self.folder, token):
                self.known[token] = launcher
        while attempt.code is None and not self._leaves(attempt):
            attempt = self._watch(attempt) if attempt.ranks else self._gather(attempt)
        return attempt

    def _leaves(self, attempt: Attempt) -> bool:
        return bool(self.member.came) and self.member.record.token not in attempt.ranks

    def _living(self, seconds: float = launchers.ANSWER_SECONDS) -> dict[str, Launcher]:
        living = self.look(seconds)
        self.known.update(living)
        return living

    def _publish(self, attempt: Attempt) -> Attempt:
        self.check()
        if attempt.code not in (None, protocol.RESTART):
            exits.mark_final(self.folder, attempt.code)
        with paths.explain_os_errors(self.folder, protocol.ATTEMPT):
            return attempts.publish(self.folder, attempt)

    def _follow_for(self, seconds: float, attempt: Attempt) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self._leaves(attempt):
            self.member.follow(attempt)

    def _gather(self, attempt: Attempt) -> Attempt:
        """Waits for enough launchers, then publishes which processes each of them starts."""
        began = reported = time.monotonic()
        waits = False
        while not self._leaves(attempt):
            self.member.follow(attempt)
            living, waited = self._living(), time.monotonic() - began
            if misfit := self.offers.misfit():
                launch.log(f"jaxdist: {misfit}")
                return self._publish(attempt._replace(code=protocol.REFUSAL, cause=misfit))
            for line in self.offers.inherit(self.folder, living.values()):
                launch.log(f"jaxdist launch: {line}")
            offers = self.offers.of(x for x in living.values() if x.attempt == attempt.key)
            size = self.offers.largest(offers)
            late = [x for x in living.values() if waited < IMPORT_SECONDS and _is_late(x, attempt)]
            complete = size == self.offers.largest({"": self.offers.most})
            if size and (complete or not late) and self._is_unlocked(attempt, waited):
                return self._start(attempt, size, offers, living)
            text = f"{sum(offers.values())} of at least {self.offers.least} processes"
            if not size and not late and not waits:
                waits = True
                self.event("waiting", cause=text)
            if time.monotonic() - reported >= watchdog.QUIET_SECONDS:
                reported = time.monotonic()
                launch.log(f"jaxdist launch: waiting for launchers: {text}")
        return attempt

    def _is_unlocked(self, attempt: Attempt, waited: float) -> bool:
        """Whether no process of an earlier attempt holds the run folder any more."""
        if attempt.number == 0 or paths.is_remote(self.folder) or waited > UNLOCK_SECONDS:
            return True
        lock = self.folder / status.RUN_LOCK
        return file_lock.is_free(lock) or not lock.exists()

    def _start(
        self, attempt: Attempt, size: int, offers: dict[str, int], living: dict[str, Launcher]
    ) -> Attempt:
        # The leader comes first, so that the coordinator mostly stays where it is.
        mine = self.member.record.token
        ranks = world_sizes.assign_ranks(
            size, dict(sorted(offers.items(), key=lambda x: x[0] != mine))
        )
        first = living[next(iter(ranks))]
        alone = {living[token].machine for token in ranks} == {first.machine}
        host = "127.0.0.1" if alone and first.machine else first.address
        with paths.explain_os_errors(self.folder, "the folder for errors"):
            attempts.new_errors_folder(self.folder, attempt.number)
        if not paths.is_remote(self.folder):
            with contextlib.suppress(OSError):
                (self.folder / protocol.ERROR).unlink()
        cause = self.cause if self.processes and size != self.processes else ""
        if cause:
            launch.log(f"jaxdist launch: {size} instead of {self.processes} processes: {cause}")
        numbers = {"processes": size, "most": self.offers.most, "cause": cause}
        self.event("start", restarts=attempt.number, step=attempt.step, **numbers)
        self.processes = size
        return self._publish(attempt._replace(ranks=ranks, address=f"{host}:{first.port}"))

    def _watch(self, attempt: Attempt) -> Attempt:
        """Waits for the end of an attempt; returns the next one."""
        looked = 0.0
        while not self._leaves(attempt):
            self.member.follow(attempt)
            living = self._living(launchers.SILENT_SECONDS)
            if attempt_outcome.is_over(attempt, living):
                # If a launcher is gone, that is the cause, whatever the others report.
                if (
                    any(attempt_outcome.codes(attempt, living))
                    and attempt.ranks.keys() <= living.keys()
                ):
                    self._follow_for(SETTLE_SECONDS, attempt)
                    living = self._living(launchers.SILENT_SECONDS)
                return self._next(attempt, self._end(attempt, living))
            if not attempt.stop and time.monotonic() - looked > LOOK_SECONDS:
                looked = time.monotonic()
                if stop := self._reason_to_stop(attempt, living):
                    launch.log(f"jaxdist launch: {stop}: all processes save")
                    attempt = self._publish(attempt._replace(stop=stop))
        return attempt

    def _end(self, attempt: Attempt, living: dict[str, Launcher]) -> AttemptEnd:
        if lost := attempt_outcome.lost(attempt, living, self.known):
            return lost
        local = {self.member.record.token: self.member.processes}
        end = attempt_outcome.end(self.folder, attempt, living, local=local)
        self._read_layout(attempt)
        layout = self.offers.layout
        if end.code and layout and not world_sizes.fits(attempt.processes, layout):
            cause = f"{layout.workers} workers cannot be laid out on {attempt.processes} processes"
            return AttemptEnd(protocol.RESTART, cause, True)
        return end

    def _reason_to_stop(self, attempt: Attempt, living: dict[str, Launcher]) -> str:
        """Why the attempt should stop to resize, such as a leaving launcher; empty if it should not."""
        if leaving := [living[token].host for token in attempt.ranks if living[token].leaving]:
            return f"{', '.join(leaving)} {'leaves' if len(leaving) == 1 else 'leave'}"
        self._read_layout(attempt)
        # The last offer of a lost launcher may still look recent, but that launcher does not follow the
        # attempt.
        following = [x for x in living.values() if x.attempt == attempt.key]
        for line in self.offers.inherit(self.folder, following):
            launch.log(f"jaxdist launch: {line}")
        size = self.offers.largest(self.offers.of(following))
        if size > attempt.processes and worth_restarting(self.folder, attempt, size):
            return "more processes are offered"
        return ""

    def _read_layout(self, attempt: Attempt) -> None:
        errors = attempts.errors_folder(self.folder, attempt.number)
        self.offers.layout = world_sizes.reported(errors) or self.offers.layout

    def _next(self, attempt: Attempt, end: AttemptEnd) -> Attempt:
        """Decides what follows the end of an attempt; logs and prints it."""
        step = launch.newest_checkpoint(self.folder)
        ended = {"step": step, "restarts": attempt.number}
        resumes = bool(attempt.stop) and end.stopped
        if end.code == 0 and not resumes:
            self.event("stopped" if end.stopped else "done", cause=end.cause, **ended)
            launch.log(end.shown)
            return self._publish(attempt._replace(code=_final(end), cause=end.cause))
        # All launchers end their remaining processes, and show that they are alive.
        following = self._publish(Attempt(attempt.job, attempt.number + 1, {}, step=step))
        living = self._answers(following)
        self.code = _final(end)
        if resumes:
            goes_on = any(not launcher.leaving for launcher in living.values())
            cause = f"{end.cause}: {attempt.stop}" if goes_on else end.cause
            self.event("stopped", cause=cause, **ended)
            self.failures.saved(step)
            self.cause = attempt.stop
            return following
        lost = attempt_outcome.lost(attempt, living, self.known)
        end = lost or end
        self.event("failed", cause=end.cause, **ended)
        self.cause = end.cause
        why = None if lost or attempt.stop else self._gives_up(attempt, end, living, step)
        if why is not None:
            launch.log(why and f"jaxdist launch: {end.cause}; given up: {why}", end.shown)
            return self._publish(following._replace(code=end.code, cause=end.cause))
        pause = pause_seconds(max(self.failures.count, 1))
        text = launch.restart_text(following.number, step, pause)
        launch.log(end.shown, f"jaxdist launch: {end.cause}; {text}")
        self._follow_for(pause, following)
        return following

    def _answers(self, attempt: Attempt) -> dict[str, Launcher]:
        """Waits until every live launcher has seen the new attempt, and returns the live launchers."""
        until = time.monotonic() + IMPORT_SECONDS
        while True:
            self.member.follow(attempt)
            living = self._living()
            answered = all(launcher.attempt == attempt.key for launcher in living.values())
            if answered or time.monotonic() > until:
                return living

    def _gives_up(
        self, attempt: Attempt, end: AttemptEnd, living: dict[str, Launcher], step: int
    ) -> str | None:
        """Counts a failure, and returns the reason to give up, or None to restart.

        The reason is an empty string if `end` already explains it.
        """
        if not world_sizes.fits(attempt.processes, self.offers.layout):
            return None
        if not end.again:
            return ""
        why = self.failures.add(end, step)
        token = attempt_outcome.launcher_of(attempt, end.process)
        repeated = self.failures.count >= OFTEN and token == self.suspect
        self.suspect = token
        if (why or repeated) and token in living and self._pause(living, token, end):
            return None
        return why or None

    def _pause(self, living: dict[str, Launcher], token: str, end: AttemptEnd) -> bool:
        """Pauses a process that keeps failing if enough others are left, and returns whether it did.

        A process that dies, for example out of memory, may leave room for the others. An error in the program
        is blamed on a host only if it does not recur on another one.
        """
        if end.same is not None and end.same == self.excused:
            return False
        launcher = living[token]
        count = 1 if end.same is None else launcher.processes
        others = [other for other in living.values() if other is not launcher]
        if not self.offers.pause(launcher, count, others):
            return False
        self.excused, self.suspect, self.failures.count = end.same, "", 0
        self.cause = f"{end.cause} again and again"
        self.offers.note(self.folder, launcher)
        minutes = self.offers.paused[token].seconds / 60
        text = f"{count} of the processes of {launcher.host} left out for {minutes:.0f} minutes: {self.cause}"
        launch.log(f"jaxdist launch: {text}")
        self.event("left_out", cause=text, step=self.failures.step)
        return True


def _is_late(launcher: Launcher, attempt: Attempt) -> bool:
    """Whether to wait for a launcher: it has not seen the attempt, or still imports JAX for the first."""
    importing = attempt.number == 0 and not launcher.processes
    return not launcher.leaving and (launcher.attempt != attempt.key or importing)


def _final(end: AttemptEnd) -> int:
    """The exit code of a job. A scheduler resumes a stopped job only after a code other than 0."""
    return protocol.RESTART if end.stopped and exits.restarted() else end.code
