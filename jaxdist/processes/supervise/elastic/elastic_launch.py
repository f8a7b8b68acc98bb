"""Elastic jobs: several launchers share the processes of a run, which continues when some are lost.

The launchers, on one host or several, rendezvous in the run folder (`attempts.py`, `launchers.py`). The one
that holds the supervisor's lock is the leader (`leader.py`). If it ends, another one takes the lock and
continues from what was published last. All of them run processes (`member.py`).
"""

import contextlib
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import exits, goodput, heartbeats, protocol
from jaxdist.processes.supervise import children, launch
from jaxdist.processes.supervise.elastic import attempts, identity, launchers, member
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.host_pool import HostPool
from jaxdist.processes.supervise.elastic.leader import Leader
from jaxdist.processes.supervise.elastic.world_sizes import SizeLimits
from jaxdist.processes.supervise.failures import Failures
from jaxdist.storage import file_lock

LOOK_SECONDS = 0.25
USED = "has a supervisor:"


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
    options, trains = size.options(), identity.of(command, config)
    _check_leader(folder, options, trains)
    with (
        launch.signals_noted() as came,
        children.servers(command, size.devices) as servers,
        member.registered(
            folder,
            servers,
            came,
            processes=size.offered,
            address=address or socket.gethostname(),
            options=options,
            at_once=launch.AT_ONCE,
            identity=trains,
        ) as mine,
    ):
        try:
            return _take_part(mine, size, max_restarts)
        except member.StoppedAtOnce:
            return 128 + came[-1]


def _take_part(mine: member.Member, size: SizeLimits, max_restarts: int) -> int:
    """Follows the leader, and leads if there is none; returns the exit code."""
    looked, led = 0.0, False
    attempt: Attempt | None = None
    look = launchers.watcher(mine.folder)
    while True:
        if time.monotonic() - looked > LOOK_SECONDS:
            looked = time.monotonic()
            # Polling also tells this launcher which others are alive, in case it becomes the leader.
            living = look(launchers.ANSWER_SECONDS)
            led = not _is_free(_lock(mine.folder))
            # This launcher has not joined the job yet. The leader may just have exited, so check the other
            # members too.
            if not mine.record.attempt[0]:
                given = mine.record.options, mine.record.identity
                _check_leader(mine.folder, *given)
                for other in (x for x in living.values() if x.attempt[0] and not x.leaving):
                    _check_alike(mine.folder, other, *given)
            # A launcher that still imports JAX leaves the lead to those that are ready.
            if not led and mine.record.processes:
                if (code := _lead(mine, size, max_restarts, look)) is not None:
                    return code
                led = True
        if led:
            attempt = attempts.read(mine.folder) or attempt
            if attempt and attempt.code is not None and attempt.job != mine.record.attempt[0]:
                attempt = None  # This is the end of an earlier job.
        mine.follow(attempt)
        if attempt and attempt.code is not None:
            launch.log(f"jaxdist launch: the job is over: {attempt.cause}")
            return attempt.code
        if mine.came and attempt is None:
            return 128 + mine.came[0]  # stopped before the first step
        if mine.came and attempt and mine.record.token not in attempt.ranks:
            launch.log("jaxdist launch: stopped; the other launchers continue without this one")
            return protocol.RESTART if exits.restarted() else 0


def _lead(
    mine: member.Member,
    size: SizeLimits,
    max_restarts: int,
    look: Callable[[float], dict[str, launchers.Launcher]],
) -> int | None:
    """Leads the job until it is over or this launcher leaves; returns the exit code.

    The result is None if another launcher leads.
    """
    folder = mine.folder
    with contextlib.ExitStack() as stack:
        try:
            lock = file_lock.held(_lock(folder), of=folder, used=USED)
            check = stack.enter_context(lock)
        except Refused:
            _check_leader(folder, mine.record.options, mine.record.identity)
            return None
        attempt = attempts.read(folder)
        if attempt is None or attempt.job != mine.record.attempt[0]:
            goodput.forget(folder)
            attempt = Attempt(secrets.token_hex(4), 0, {}, step=launch.newest_checkpoint(folder))
            attempts.publish(folder, attempt)
        event = launch.event_log(folder, job=attempt.job)
        leader = Leader(
            mine,
            HostPool(size.least, size.most),
            check,
            event,
            Failures(max_restarts, attempt.step),
            look,
        )
        try:
            last = leader.lead(attempt)
        except member.StoppedAtOnce:
            event("stopped", cause="stopped at once")
            raise
        return leader.code if last.code is None else last.code


def _check_leader(folder: Path, options: str, trains: str) -> None:
    """Rejects a folder whose supervisor is not one of these launchers, or has other options."""
    lock = _lock(folder)
    if _is_free(lock):
        return
    leader = launchers.read(folder, file_lock.holder(lock))
    if leader is None:
        with file_lock.held(lock, of=folder, used=USED):
            return  # it has ended in the meantime
    _check_alike(folder, leader, options, trains)


def _check_alike(folder: Path, other: launchers.Launcher, options: str, trains: str) -> None:
    if other.options != options:
        raise Refused(f"{options}: the job in {folder} has {other.options}; write these")
    if differing := identity.differences(trains, other.identity):
        raise Refused(
            f"the job in {folder} is a different one, and continues without this launcher: {differing}; "
            f"start it as {other.host} was started, or choose another --workdir"
        )


def _lock(folder: Path) -> Path:
    return heartbeats.status_folder(folder) / protocol.SUPERVISOR_LOCK


def _is_free(lock: Path) -> bool:
    return file_lock.is_free(lock) or not lock.exists()
