"""Elastic jobs: several launchers share the processes of a run, which continues when some are lost.

The launchers, on one host or several, rendezvous in the run folder (`attempts.py`, `launchers.py`). The one
that holds the supervisor's lock is the leader (`leader.py`). If it ends, another one takes the lock and
continues from what was published last. All of them run processes (`member.py`).
"""

import contextlib
import secrets
import socket
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import goodput, protocol
from jaxdist.processes.supervise import children, launch
from jaxdist.processes.supervise.elastic import attempts, identity, launchers, member
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.host_pool import HostPool
from jaxdist.processes.supervise.elastic.leader import Leader
from jaxdist.processes.supervise.elastic.world_sizes import SizeLimits
from jaxdist.processes.supervise.failures import Failures
from jaxdist.storage import file_lock, run_files

POLL_SECONDS = 0.25
LOCKED_MESSAGE = "has a supervisor:"


def run(
    command: Sequence[str],
    folder: Path,
    size: SizeLimits,
    *,
    max_restarts: int = 3,
    address: str = "",
    config: str = "",
) -> int:
    """Takes part in the job of a run folder until it is over, or this launcher is asked to stop.

    Args:
      command: `["train", CONFIG, ...]`.
      folder: the run folder, which all launchers share.
      size: the numbers of processes.
      max_restarts: the job gives up after more failures in a row than this without a new checkpoint.
      address: the name or address by which other hosts reach this one; empty: its host name.
      config: the config file that the command names.

    Returns:
      The exit code. It is 0 if the run is done, has stopped and saved, or continues without this launcher.
      Otherwise it is the code of the process that failed first.

    Raises:
      Refused: the folder's supervisor is not elastic, or has other size limits, options or versions.
    """
    if max_restarts < 0:
        raise Refused(f"--max-restarts {max_restarts}: expected 0 or more; write 3")

    options = size.options()
    job_identity = identity.compute_identity(command, config)
    _check_leader(folder, options, job_identity)
    with (
        launch.collect_signals() as received_signals,
        member.register_launcher(
            folder,
            partial(children.start_child, command, size.devices),
            received_signals,
            processes=size.offered,
            address=address or socket.gethostname(),
            options=options,
            abort_signals=launch.ABORT_SIGNALS,
            identity=job_identity,
        ) as local_member,
    ):
        try:
            return _follow_or_lead(local_member, size, max_restarts)
        except member.StoppedAtOnce:
            return protocol.signal_exit_code(received_signals[-1])


def _follow_or_lead(local_member: member.Member, size: SizeLimits, max_restarts: int) -> int:
    """Follows the leader, and leads if there is none; returns the exit code."""
    monitor = launchers.LauncherMonitor(local_member.folder)
    attempt: Attempt | None = None
    has_leader = False
    last_poll_time = 0.0
    while True:
        if time.monotonic() - last_poll_time > POLL_SECONDS:
            last_poll_time = time.monotonic()
            # Polling also tells this launcher which others are alive, in case it becomes the leader.
            live_launchers = monitor.poll(launchers.ANSWER_SECONDS)
            has_leader = not _is_free(_locate_leader_lock(local_member.folder))
            if not local_member.record.job:
                _check_may_join(local_member, live_launchers.values())
            if not has_leader:
                exit_code = _try_to_lead(local_member, size, max_restarts, monitor)
                if exit_code is not None:
                    return exit_code
                has_leader = True

        if has_leader:
            attempt = attempts.read(local_member.folder) or attempt
            if attempt and attempt.code is not None and attempt.job != local_member.record.job:
                attempt = None  # This is the end of an earlier job.
        local_member.follow(attempt)

        if attempt and attempt.code is not None:
            launch.log(f"jaxdist launch: the job is over: {attempt.cause}")
            return attempt.code
        if local_member.received_signals and attempt is None:
            # It was stopped before the first step.
            return protocol.signal_exit_code(local_member.received_signals[0])
        if (
            local_member.received_signals
            and attempt
            and local_member.record.token not in attempt.ranks
        ):
            launch.log("jaxdist launch: stopped; the other launchers continue without this one")
            return protocol.RESTART


def _try_to_lead(
    local_member: member.Member,
    size: SizeLimits,
    max_restarts: int,
    monitor: launchers.LauncherMonitor,
) -> int | None:
    """Leads the job until it is over or this launcher leaves; returns the exit code.

    The result is None if another launcher leads.
    """
    folder = local_member.folder
    with contextlib.ExitStack() as stack:
        try:
            lock = file_lock.hold_lock(
                _locate_leader_lock(folder), folder=folder, activity=LOCKED_MESSAGE
            )
            assert_lock_held = stack.enter_context(lock)
        except Refused:
            _check_leader(folder, local_member.record.options, local_member.record.identity)
            return None

        attempt = attempts.read(folder)
        if attempt is None or attempt.job != local_member.record.job:
            goodput.clear_statuses(folder)
            attempt = Attempt(
                job=secrets.token_hex(4),
                number=0,
                ranks={},
                step=launch.find_newest_checkpoint(folder),
            )
            attempts.publish(folder, attempt)

        log_event = launch.make_event_logger(folder, job=attempt.job)
        leader = Leader(
            member=local_member,
            pool=HostPool(size.min_processes, size.max_processes),
            assert_lock_held=assert_lock_held,
            log_event=log_event,
            failures=Failures(max_restarts, attempt.step),
            monitor=monitor,
        )
        try:
            last_attempt = leader.lead(attempt)
        except member.StoppedAtOnce:
            log_event("stopped", cause="stopped at once")
            raise

        if last_attempt.code is None:  # The job continues without this launcher.
            return leader.exit_code
        return last_attempt.code


def _check_may_join(
    local_member: member.Member, live_launchers: Iterable[launchers.Launcher]
) -> None:
    """Rejects this launcher, before it joins, if the job in its folder is a different one."""
    record = local_member.record
    _check_leader(local_member.folder, record.options, record.identity)
    # The leader may just have exited, so the other members are compared too.
    for other in live_launchers:
        if other.job and not other.leaving:
            _check_same_job(local_member.folder, other, record.options, record.identity)


def _check_leader(folder: Path, options: str, job_identity: str) -> None:
    """Rejects a folder whose supervisor is not one of these launchers, or has other options."""
    lock = _locate_leader_lock(folder)
    if _is_free(lock):
        return
    leader = launchers.read(folder, file_lock.read_owner_token(lock))
    if leader is None:
        with file_lock.hold_lock(lock, folder=folder, activity=LOCKED_MESSAGE):
            return  # The supervisor has ended in the meantime.
    _check_same_job(folder, leader, options, job_identity)


def _check_same_job(
    folder: Path, other: launchers.Launcher, options: str, job_identity: str
) -> None:
    if other.options != options:
        raise Refused(f"{options}: the job in {folder} has {other.options}; write these")
    differences = identity.describe_differences(job_identity, other.identity)
    if differences:
        raise Refused(
            f"the job in {folder} is a different one, and continues without this launcher: {differences}; "
            f"start it as {other.host} was started, or choose another --workdir"
        )


def _locate_leader_lock(folder: Path) -> Path:
    return run_files.status_folder(folder) / protocol.SUPERVISOR_LOCK


def _is_free(lock: Path) -> bool:
    return file_lock.is_free(lock) or not lock.exists()
