"""Leads an elastic job: starts each attempt with the live launchers, and decides what comes next."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from jaxdist.processes.lifecycle import exits, protocol, watchdog
from jaxdist.processes.supervise import launch, status
from jaxdist.processes.supervise.diagnosis import AttemptEnd, ErrorKey
from jaxdist.processes.supervise.elastic import attempt_outcome, attempts, launchers, world_sizes
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.host_pool import HostPool, worth_restarting
from jaxdist.processes.supervise.elastic.launchers import Launcher
from jaxdist.processes.supervise.elastic.member import Member
from jaxdist.processes.supervise.failures import Failures, backoff_seconds
from jaxdist.storage import file_lock, paths

# The end of one process makes others fail at once, so the leader waits this long for the first report.
SETTLE_SECONDS = 0.2
# Launchers that are started together do not arrive at once. A job that is not full waits this long for them.
ARRIVAL_SECONDS = 5.0
# An attempt waits this long for launchers that have not seen it.
LATE_SECONDS = 60.0
# The lock of a run whose host is gone stays for a while: an NFS server frees it after some 90 s.
UNLOCK_SECONDS = 180.0
RESIZE_CHECK_SECONDS = 0.5
# A process that fails this many times in a row, without a new checkpoint, is left out for a while.
FAILURES_BEFORE_PAUSE = 3


@dataclass
class Leader:
    """The state and the control loop of the launcher that leads an elastic job.

    Attributes:
      member: this launcher.
      pool: chooses the number of processes.
      assert_lock_held: raises an error if another launcher leads.
      log_event: logs an event.
      failures: the failures in a row without a new checkpoint.
      monitor: finds the live launchers.
      all_launchers: all launchers that it has seen, by token.
      suspect_token: the launcher whose process caused the last failure.
      host_error_key: the last error that was blamed on a host, whose processes were therefore paused.
      resize_cause: why the next attempt may have another number of processes.
      processes: the number of processes of the last attempt.
      exit_code: the exit code if this launcher leaves.
    """

    member: Member
    pool: HostPool
    assert_lock_held: Callable[[], None]
    log_event: Callable[..., None]
    failures: Failures
    monitor: launchers.LauncherMonitor
    all_launchers: dict[str, Launcher] = field(default_factory=dict)
    suspect_token: str = ""
    host_error_key: ErrorKey | None = None
    resize_cause: str = ""
    processes: int = 0
    exit_code: int = protocol.RESTART

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.member.folder

    def lead(self, attempt: Attempt) -> Attempt:
        """Leads until the job is over, or continues without this launcher; returns the last attempt."""
        self.processes = attempt.processes
        for token in attempt.ranks:  # These are the ranks of an earlier leader, which may be gone.
            launcher = launchers.read(self.folder, token)
            if launcher:
                self.all_launchers[token] = launcher

        while attempt.code is None and not self._may_leave(attempt):
            if attempt.ranks:
                attempt = self._watch_attempt(attempt)
            else:
                attempt = self._gather_launchers(attempt)
        return attempt

    def _may_leave(self, attempt: Attempt) -> bool:
        return bool(self.member.received_signals) and self.member.record.token not in attempt.ranks

    def _poll_launchers(self, seconds: float = launchers.ANSWER_SECONDS) -> dict[str, Launcher]:
        live_launchers = self.monitor.poll(seconds)
        self.all_launchers.update(live_launchers)
        return live_launchers

    def _publish(self, attempt: Attempt) -> Attempt:
        self.assert_lock_held()
        if attempt.code not in (None, protocol.RESTART):
            exits.mark_final(self.folder, attempt.code)
        with paths.explain_os_errors(self.folder, protocol.ATTEMPT):
            return attempts.publish(self.folder, attempt)

    def _follow_for(self, seconds: float, attempt: Attempt) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self._may_leave(attempt):
            self.member.follow(attempt)

    def _gather_launchers(self, attempt: Attempt) -> Attempt:
        """Waits for enough launchers, then publishes which processes each of them starts."""
        start_time = time.monotonic()
        last_message_time = start_time
        has_logged_wait = False
        while not self._may_leave(attempt):
            self.member.follow(attempt)
            live_launchers = self._poll_launchers()
            waited_seconds = time.monotonic() - start_time

            misfit = self.pool.explain_misfit()
            if misfit:
                launch.log(f"jaxdist: {misfit}")
                return self._publish(attempt._replace(code=protocol.REFUSAL, cause=misfit))

            self._inherit_pauses(live_launchers.values())
            offers = self.pool.collect_offers(_list_followers(attempt, live_launchers))
            size = self.pool.choose_size(offers)
            is_full = size == self.pool.find_full_size()
            has_latecomers = any(
                _is_late(launcher, attempt) for launcher in live_launchers.values()
            )
            is_early = attempt.number == 0 and waited_seconds < ARRIVAL_SECONDS
            expects_more = is_early or (has_latecomers and waited_seconds < LATE_SECONDS)
            if (
                size
                and (is_full or not expects_more)
                and self._is_unlocked(attempt, waited_seconds)
            ):
                return self._start_attempt(attempt, size, offers, live_launchers)

            progress = f"{sum(offers.values())} of at least {self.pool.min_processes} processes"
            if not size and not expects_more and not has_logged_wait:
                has_logged_wait = True
                self.log_event("waiting", cause=progress)
            if time.monotonic() - last_message_time >= watchdog.QUIET_SECONDS:
                last_message_time = time.monotonic()
                launch.log(f"jaxdist launch: waiting for launchers: {progress}")
        return attempt

    def _inherit_pauses(self, candidates: Iterable[Launcher]) -> None:
        for message in self.pool.inherit_pauses(self.folder, candidates):
            launch.log(f"jaxdist launch: {message}")

    def _is_unlocked(self, attempt: Attempt, waited_seconds: float) -> bool:
        """Whether no process of an earlier attempt holds the run folder any more."""
        if attempt.number == 0 or paths.is_remote(self.folder) or waited_seconds > UNLOCK_SECONDS:
            return True
        lock = self.folder / status.RUN_LOCK
        return file_lock.is_free(lock) or not lock.exists()

    def _start_attempt(
        self,
        attempt: Attempt,
        size: int,
        offers: dict[str, int],
        live_launchers: dict[str, Launcher],
    ) -> Attempt:
        # The leader comes first, so that the coordinator mostly stays where it is.
        tokens = sorted(offers, key=lambda token: token != self.member.record.token)
        ranks = world_sizes.assign_ranks(size, {token: offers[token] for token in tokens})
        address = _choose_coordinator_address([live_launchers[token] for token in ranks])

        with paths.explain_os_errors(self.folder, "the folder for errors"):
            attempts.make_errors_folder(self.folder, attempt.number)
        launch.remove_error_file(self.folder)

        cause = ""
        if self.processes and size != self.processes:
            cause = self.resize_cause
        if cause:
            launch.log(f"jaxdist launch: {size} instead of {self.processes} processes: {cause}")
        self.log_event(
            "start",
            restarts=attempt.number,
            step=attempt.step,
            processes=size,
            most=self.pool.max_processes,
            cause=cause,
        )
        self.processes = size
        return self._publish(attempt._replace(ranks=ranks, address=address))

    def _watch_attempt(self, attempt: Attempt) -> Attempt:
        """Waits for the end of an attempt; returns the next one."""
        last_check_time = 0.0
        while not self._may_leave(attempt):
            self.member.follow(attempt)
            live_launchers = self._poll_launchers(launchers.SILENT_SECONDS)
            if attempt_outcome.is_over(attempt, live_launchers):
                has_failed = any(attempt_outcome.collect_exit_codes(attempt, live_launchers))
                # If a launcher is gone, that is the cause, whatever the others report.
                if has_failed and all(token in live_launchers for token in attempt.ranks):
                    self._follow_for(SETTLE_SECONDS, attempt)
                    live_launchers = self._poll_launchers(launchers.SILENT_SECONDS)
                end = self._diagnose_end(attempt, live_launchers)
                return self._decide_next_attempt(attempt, end)

            if not attempt.stop and time.monotonic() - last_check_time > RESIZE_CHECK_SECONDS:
                last_check_time = time.monotonic()
                reason = self._find_reason_to_stop(attempt, live_launchers)
                if reason:
                    launch.log(f"jaxdist launch: {reason}: all processes save")
                    attempt = self._publish(attempt._replace(stop=reason))
        return attempt

    def _diagnose_end(self, attempt: Attempt, live_launchers: dict[str, Launcher]) -> AttemptEnd:
        host_loss = attempt_outcome.diagnose_host_loss(attempt, live_launchers, self.all_launchers)
        if host_loss:
            return host_loss

        local_processes = {self.member.record.token: self.member.processes}
        end = attempt_outcome.diagnose_end(
            self.folder, attempt, live_launchers, local_processes=local_processes
        )

        self._read_layout(attempt)
        layout = self.pool.layout
        if end.code and layout and not world_sizes.fits(attempt.processes, layout):
            cause = f"{layout.workers} workers cannot be laid out on {attempt.processes} processes"
            return AttemptEnd(protocol.RESTART, cause, may_restart=True)
        return end

    def _find_reason_to_stop(self, attempt: Attempt, live_launchers: dict[str, Launcher]) -> str:
        """Why the attempt should stop to resize, such as a leaving launcher; empty if it should not."""
        leaving_hosts = [
            live_launchers[token].host for token in attempt.ranks if live_launchers[token].leaving
        ]
        if leaving_hosts:
            verb = "leaves" if len(leaving_hosts) == 1 else "leave"
            return f"{', '.join(leaving_hosts)} {verb}"

        self._read_layout(attempt)
        # The last offer of a lost launcher may still look recent, but that launcher does not follow the
        # attempt.
        followers = _list_followers(attempt, live_launchers)
        self._inherit_pauses(followers)
        size = self.pool.choose_size(self.pool.collect_offers(followers))
        if size > attempt.processes and worth_restarting(self.folder, attempt, size):
            return "more processes are offered"
        return ""

    def _read_layout(self, attempt: Attempt) -> None:
        errors_folder = attempts.errors_folder(self.folder, attempt.number)
        self.pool.layout = world_sizes.read_layout(errors_folder) or self.pool.layout

    def _decide_next_attempt(self, attempt: Attempt, end: AttemptEnd) -> Attempt:
        """Decides what follows the end of an attempt; logs and prints it."""
        step = launch.find_newest_checkpoint(self.folder)
        is_resize = bool(attempt.stop) and end.stopped
        if end.code == 0 and not is_resize:
            outcome = "stopped" if end.stopped else "done"
            self.log_event(outcome, cause=end.cause, step=step, restarts=attempt.number)
            launch.log(end.details)
            return self._publish(attempt._replace(code=end.exit_code, cause=end.cause))

        # All launchers end their remaining processes, and show that they are alive.
        next_attempt = self._publish(Attempt(attempt.job, attempt.number + 1, ranks={}, step=step))
        live_launchers = self._wait_for_answers(next_attempt)
        self.exit_code = end.exit_code
        if not is_resize:
            return self._handle_failure(attempt, end, next_attempt, live_launchers)

        cause = end.cause
        if any(not launcher.leaving for launcher in live_launchers.values()):
            cause += f": {attempt.stop}"
        self.log_event("stopped", cause=cause, step=step, restarts=attempt.number)
        self.failures.record_checkpoint(step)
        self.resize_cause = attempt.stop
        return next_attempt

    def _handle_failure(
        self,
        attempt: Attempt,
        end: AttemptEnd,
        next_attempt: Attempt,
        live_launchers: dict[str, Launcher],
    ) -> Attempt:
        """Ends the job, or returns its next attempt after a backoff."""
        step = next_attempt.step
        # A launcher that has not answered is the real cause of the failure.
        host_loss = attempt_outcome.diagnose_host_loss(attempt, live_launchers, self.all_launchers)
        end = host_loss or end
        self.log_event("failed", cause=end.cause, step=step, restarts=attempt.number)
        self.resize_cause = end.cause

        # A lost host, a resize or a size that does not fit the workers is not the fault of the run.
        layout_fits = world_sizes.fits(attempt.processes, self.pool.layout)
        if not host_loss and not attempt.stop and layout_fits:
            if not end.may_restart:
                return self._give_up(next_attempt, end)
            reason = self._count_failure(attempt, end, live_launchers, step)
            if reason:
                launch.log(f"jaxdist launch: {end.cause}; given up: {reason}")
                return self._give_up(next_attempt, end)

        seconds = backoff_seconds(max(self.failures.count, 1))
        announcement = launch.describe_restart(next_attempt.number, step, seconds)
        launch.log(end.details, f"jaxdist launch: {end.cause}; {announcement}")
        self._follow_for(seconds, next_attempt)
        return next_attempt

    def _give_up(self, attempt: Attempt, end: AttemptEnd) -> Attempt:
        launch.log(end.details)
        return self._publish(attempt._replace(code=end.code, cause=end.cause))

    def _wait_for_answers(self, attempt: Attempt) -> dict[str, Launcher]:
        """Waits until every live launcher has seen the new attempt, and returns the live launchers."""
        deadline = time.monotonic() + LATE_SECONDS
        while True:
            self.member.follow(attempt)
            live_launchers = self._poll_launchers()
            have_all_answered = all(
                launcher.attempt == attempt.key for launcher in live_launchers.values()
            )
            if have_all_answered or time.monotonic() > deadline:
                return live_launchers

    def _count_failure(
        self, attempt: Attempt, end: AttemptEnd, live_launchers: dict[str, Launcher], step: int
    ) -> str:
        """Counts a failure. Returns the reason to give up, or an empty text to restart."""
        reason = self.failures.add(end, step)
        token = attempt_outcome.find_launcher(attempt, end.process)
        keeps_failing = self.failures.count >= FAILURES_BEFORE_PAUSE and token == self.suspect_token
        self.suspect_token = token

        if (reason or keeps_failing) and token in live_launchers:
            is_paused = self._try_to_pause(live_launchers, token, end)
            if is_paused:
                return ""
        return reason

    def _try_to_pause(
        self, live_launchers: dict[str, Launcher], token: str, end: AttemptEnd
    ) -> bool:
        """Pauses a process that keeps failing if enough others are left, and returns whether it did.

        A process that dies, for example out of memory, may leave room for the others. An error in the program
        is blamed on a host only if it does not recur on another one.
        """
        if end.error_key is not None and end.error_key == self.host_error_key:
            return False
        launcher = live_launchers[token]
        count = 1 if end.error_key is None else launcher.processes
        others = [other for other in live_launchers.values() if other is not launcher]
        if not self.pool.pause(launcher, count, others):
            return False

        self.host_error_key = end.error_key
        self.suspect_token = ""
        self.failures.count = 0
        self.resize_cause = f"{end.cause} again and again"
        self.pool.record_pause(self.folder, launcher)

        minutes = self.pool.pauses[token].seconds / 60
        message = (
            f"{count} of the processes of {launcher.host} left out for {minutes:.0f} minutes: "
            f"{self.resize_cause}"
        )
        launch.log(f"jaxdist launch: {message}")
        self.log_event("left_out", cause=message, step=self.failures.step)
        return True


def _list_followers(attempt: Attempt, live_launchers: dict[str, Launcher]) -> list[Launcher]:
    """Lists the launchers that have seen an attempt."""
    return [launcher for launcher in live_launchers.values() if launcher.attempt == attempt.key]


def _choose_coordinator_address(participants: list[Launcher]) -> str:
    """Returns HOST:PORT of the first launcher, on loopback if all are known to share its machine."""
    host = participants[0]
    if host.machine and all(launcher.machine == host.machine for launcher in participants):
        return f"127.0.0.1:{host.port}"
    return f"{host.address}:{host.port}"


def _is_late(launcher: Launcher, attempt: Attempt) -> bool:
    """Whether to wait for a launcher, because it has not seen the attempt."""
    return not launcher.leaving and launcher.attempt != attempt.key
