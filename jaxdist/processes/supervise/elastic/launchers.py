"""The launchers of an elastic job. Each writes what it offers to a file, which is also its heartbeat."""

import contextlib
import errno
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle import heartbeats
from jaxdist.processes.supervise import liveness
from jaxdist.processes.supervise.elastic import attempts
from jaxdist.storage import atomic, paths
from jaxdist.utils import linux

# After a failure, a launcher on another host counts as lost if it is silent for `ANSWER_SECONDS`; it may join
# again. While the processes are training, the limit is `SILENT_SECONDS`.
ANSWER_SECONDS, SILENT_SECONDS = 2.0, 15.0
# The limit for a launcher on the same host whose process still exists: it may only be short of CPU time.
STARVED_SECONDS = 30.0
POLL_SECONDS = 0.5  # A longer time between two polls counts as only this much.
# Files of launchers that were killed are removed after this time.
FORGET_SECONDS = 3600.0


class Launcher(NamedTuple):
    """The record that a launcher writes a few times a second.

    Attributes:
      token: identifies the launcher.
      host: its host and process id, for messages.
      machine: identifies the boot, the PID namespace and the network namespace of its host.
      pid: its process id.
      joined: when it was started.
      address: the name or address by which other hosts reach its host.
      port: a free port, for the coordinator of the next attempt.
      options: the options in which all launchers of a job must agree, as text.
      processes: the number of processes that it can run now; 0 while it imports JAX.
      leaving: whether it was asked to stop.
      attempt: the job and the number of the attempt that it takes part in.
      codes: the exit codes of its processes, None for those that run.
      frozen: the fields of `diagnosis.AttemptEnd`, if one of its processes is frozen.
      beat: a counter that grows while the launcher is alive.
      identity: what it would train, see `identity.of`.
    """

    token: str
    host: str
    machine: str
    pid: int
    joined: float
    address: str
    port: int
    options: str
    processes: int
    leaving: bool
    attempt: tuple[str, int]
    codes: tuple[int | None, ...]
    frozen: tuple[object, ...]
    beat: int
    identity: str = ""


KINDS = {
    "token": str,
    "host": str,
    "machine": str,
    "pid": int,
    "joined": float,
    "address": str,
    "port": int,
    "options": str,
    "processes": int,
    "beat": int,
}


def machine() -> str:
    """Identifies this host: two launchers with the same value see each other's processes and ports."""
    return linux.identify_namespaces("pid", "net")


def write(folder: Path, launcher: Launcher) -> None:
    """Writes the record of a launcher. If the disk is full, only touches the file as a heartbeat.

    Raises:
      NoRoom: the disk is full, and a process has ended: the job would wait forever to hear of it.
    """
    file = _file(folder, launcher.token)
    try:
        with atomic.replacing(file, durable=False) as handle:
            handle.write(json.dumps(launcher._asdict()).encode())
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT) and any(
            x is not None for x in launcher.codes
        ):
            with paths.explain_os_errors(folder, "the end of a process"):
                raise
        with contextlib.suppress(OSError):
            os.utime(file)


def remove(folder: Path, token: str) -> None:
    """Removes the file of a launcher, so that all know at once that it has left."""
    with contextlib.suppress(OSError):
        _file(folder, token).unlink()


def read(folder: Path, token: str) -> Launcher | None:
    """What a launcher has written last; None if its file is missing or damaged."""
    values = heartbeats.record(heartbeats.text_of(_file(folder, token), heartbeats.STATUS_BYTES))
    attempt, codes, frozen = (values.get(name) for name in ("attempt", "codes", "frozen"))
    lists = all(isinstance(value, list) for value in (attempt, codes, frozen))
    if not lists or not heartbeats.fits(values, KINDS) or values["token"] != token:
        return None
    known = {name: values[name] for name in KINDS}
    return Launcher(
        **known,
        leaving=bool(values.get("leaving")),
        attempt=tuple(values["attempt"]),
        codes=tuple(values["codes"]),
        frozen=tuple(values["frozen"]),
        identity=str(values.get("identity", "")),
    )


def watcher(folder: Path) -> Callable[[float], dict[str, Launcher]]:
    """Returns `poll(seconds)`, which gives the live launchers by token, in the order of their start.

    A launcher on another host is alive if its file has changed in the last `seconds`. It counts only after
    one such change, because the file may be that of a launcher which is long gone. Clocks of different hosts
    are never compared. Time without polls does not count, as while a file server does not answer.
    """
    mine = machine()
    seen: dict[str, tuple[object, float, bool]] = {}
    observed, looked = 0.0, time.monotonic()

    def lives(launcher: Launcher, seconds: float) -> bool:
        sign = launcher.beat, _written(folder, launcher.token)
        last, since, changed = seen.get(launcher.token, (sign, observed, False))
        if last != sign:
            since, changed = observed, True
        seen[launcher.token] = sign, since, changed
        silent = observed - since
        if silent > FORGET_SECONDS:
            remove(folder, launcher.token)
        if mine and launcher.machine == mine:
            return silent < STARVED_SECONDS and liveness.is_running(launcher.pid)
        return changed and silent < seconds

    def look(seconds: float) -> dict[str, Launcher]:
        nonlocal observed, looked
        files = attempts.rendezvous_dir(folder).glob("*.json")
        launchers = [x for file in files if (x := read(folder, file.stem)) is not None]
        now = time.monotonic()
        observed, looked = observed + min(now - looked, POLL_SECONDS), now
        living = [launcher for launcher in launchers if lives(launcher, seconds)]
        return {x.token: x for x in sorted(living, key=lambda x: (x.joined, x.token))}

    return look


def _file(folder: Path, token: str) -> Path:
    return attempts.rendezvous_dir(folder) / f"{token}.json"


def _written(folder: Path, token: str) -> int:
    try:
        return _file(folder, token).stat().st_mtime_ns
    except OSError:
        return 0
