"""The launchers of an elastic job. Each writes what it offers to a file, which is also its heartbeat."""

import contextlib
import errno
import json
import os
import time
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.processes.lifecycle import heartbeats
from jaxdist.processes.supervise import liveness
from jaxdist.processes.supervise.elastic import attempts
from jaxdist.storage import atomic, json_fields, paths
from jaxdist.utils import linux

# After a failure, a launcher on another host counts as lost if it is silent for `ANSWER_SECONDS`; it may join
# again. While the processes are training, the limit is `SILENT_SECONDS`.
ANSWER_SECONDS = 2.0
SILENT_SECONDS = 15.0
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
      processes: the number of processes that it can run.
      leaving: whether it was asked to stop.
      attempt: the job and the number of the attempt that it takes part in.
      codes: the exit codes of its processes, None for those that run.
      frozen: the fields of `diagnosis.AttemptEnd`, if one of its processes is frozen.
      beat: a counter that grows while the launcher is alive.
      identity: what it would train, see `identity.compute_identity`.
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
    frozen: tuple[Any, ...]
    beat: int
    identity: str = ""

    @property
    def job(self) -> str:
        """The job that it takes part in; empty until it has joined one."""
        return self.attempt[0]


SCALAR_FIELDS = {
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


def identify_machine() -> str:
    """Identifies this host: two launchers with the same value see each other's processes and ports."""
    return linux.identify_namespaces("pid", "net")


def write(folder: Path, launcher: Launcher) -> None:
    """Writes the record of a launcher. If the disk is full, only touches the file as a heartbeat.

    Raises:
      NoRoom: the disk is full, and a process has ended: the job would wait forever to hear of it.
    """
    file = _locate_record(folder, launcher.token)
    try:
        with atomic.replacing(file, durable=False) as handle:
            handle.write(json.dumps(launcher._asdict()).encode())
    except OSError as error:
        is_disk_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        if is_disk_full and any(code is not None for code in launcher.codes):
            with paths.explain_os_errors(folder, "the end of a process"):
                raise
        with contextlib.suppress(OSError):
            os.utime(file)


def remove(folder: Path, token: str) -> None:
    """Removes the file of a launcher, so that all know at once that it has left."""
    with contextlib.suppress(OSError):
        _locate_record(folder, token).unlink()


def read(folder: Path, token: str) -> Launcher | None:
    """What a launcher has written last; None if its file is missing or damaged."""
    record = heartbeats.parse_record(
        heartbeats.read_text(_locate_record(folder, token), heartbeats.STATUS_BYTES)
    )
    if not json_fields.has_fields(record, SCALAR_FIELDS) or record["token"] != token:
        return None
    if not all(isinstance(record.get(name), list) for name in ("attempt", "codes", "frozen")):
        return None

    return Launcher(
        **json_fields.select_fields(record, SCALAR_FIELDS),
        leaving=bool(record.get("leaving")),
        attempt=tuple(record["attempt"]),
        codes=tuple(record["codes"]),
        frozen=tuple(record["frozen"]),
        identity=str(record.get("identity", "")),
    )


class _Heartbeat(NamedTuple):
    """The last sign of life of a launcher.

    Attributes:
      version: its counter, and the modification time of its file.
      time: when this version was first seen, in seconds of observation.
      has_changed: whether another version was seen before.
    """

    version: tuple[int, int]
    time: float
    has_changed: bool


class LauncherMonitor:
    """Finds out which launchers are alive.

    A launcher on another host is alive if its file has changed recently. It counts only after
    one such change, because the file may be that of a launcher which is long gone. Clocks of different hosts
    are never compared. Time without polls does not count, as while a file server does not answer.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._machine = identify_machine()
        self._heartbeats: dict[str, _Heartbeat] = {}
        self._observed_seconds = 0.0
        self._last_poll_time = time.monotonic()

    def poll(self, timeout_seconds: float) -> dict[str, Launcher]:
        """Returns the live launchers by token, in the order of their start."""
        files = attempts.rendezvous_dir(self._folder).glob("*.json")
        launchers = [read(self._folder, file.stem) for file in files]

        now = time.monotonic()
        self._observed_seconds += min(now - self._last_poll_time, POLL_SECONDS)
        self._last_poll_time = now

        live_launchers = [
            launcher
            for launcher in launchers
            if launcher is not None and self._check_alive(launcher, timeout_seconds)
        ]
        live_launchers.sort(key=lambda launcher: (launcher.joined, launcher.token))
        return {launcher.token: launcher for launcher in live_launchers}

    def _check_alive(self, launcher: Launcher, timeout_seconds: float) -> bool:
        version = (launcher.beat, _read_mtime_ns(self._folder, launcher.token))
        heartbeat = self._heartbeats.get(launcher.token)
        if heartbeat is None:
            heartbeat = _Heartbeat(version, self._observed_seconds, has_changed=False)
        elif heartbeat.version != version:
            heartbeat = _Heartbeat(version, self._observed_seconds, has_changed=True)
        self._heartbeats[launcher.token] = heartbeat

        silent_seconds = self._observed_seconds - heartbeat.time
        if silent_seconds > FORGET_SECONDS:
            remove(self._folder, launcher.token)

        if self._machine and launcher.machine == self._machine:
            return silent_seconds < STARVED_SECONDS and liveness.is_running(launcher.pid)
        return heartbeat.has_changed and silent_seconds < timeout_seconds


def _locate_record(folder: Path, token: str) -> Path:
    return attempts.rendezvous_dir(folder) / f"{token}.json"


def _read_mtime_ns(folder: Path, token: str) -> int:
    try:
        return _locate_record(folder, token).stat().st_mtime_ns
    except OSError:
        return 0
