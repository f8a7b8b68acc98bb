"""Detects frozen processes: stopped by a signal, or stuck in a library that holds the interpreter lock."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from jaxdist import limits
from jaxdist.processes.lifecycle import protocol, watchdog
from jaxdist.storage import run_files

# Extra time until the first status of a process: importing JAX is slow on a busy host.
STARTUP_SECONDS = 60.0


class Frozen(NamedTuple):
    """A process that no longer updates its status.

    Attributes:
      process: number of the process.
      phase: its last phase, which is empty if it never wrote a status.
      step: its last step.
      seconds: time without an update.
    """

    process: int
    phase: str
    step: int
    seconds: float


class _Update(NamedTuple):
    """The time in a status and that of its file, and when the detector first saw them."""

    version: tuple[float, int]
    time: float


class FreezeDetector:
    """Finds processes whose status has not changed for `seconds`.

    A thread of each process writes its status twice a second whatever the training loop does. If the disk is
    full it updates the file's time (`lifecycle/watchdog.py`). Time is measured here by a monotonic
    clock, which does not advance while the host sleeps.

    Args:
      folder: the run folder.
      pids: process ids, ordered by process. A status written by another pid is ignored.
      seconds: time without an update after which a process counts as frozen.
      first_rank: the number of the first of these processes.
    """

    def __init__(
        self,
        folder: Path,
        pids: Sequence[int],
        *,
        seconds: float = watchdog.FROZEN_SECONDS,
        first_rank: int = 0,
    ) -> None:
        self._folder = folder
        self._pids = dict(enumerate(pids, first_rank))
        self._seconds = seconds
        self._start_time = time.monotonic()
        self._last_updates: dict[int, _Update] = {}

    def poll(self) -> Frozen | None:
        """Returns the first frozen process, if there is one."""
        for process, pid in self._pids.items():
            frozen = self._check_status(process, pid)
            if frozen:
                return frozen
        return None

    def _check_status(self, process: int, pid: int) -> Frozen | None:
        try:
            file = run_files.status_folder(self._folder) / protocol.process_file_name(process)
            status = limits.parsed_json(file.read_bytes(), file)
            version = (status["time"], file.stat().st_mtime_ns)
        except OSError, ValueError:
            return self._check_startup(process)
        if status["pid"] != pid:
            return self._check_startup(process)
        if status["phase"] == "end":
            return None

        last_update = self._last_updates.get(process)
        if last_update is None or last_update.version != version:
            self._last_updates[process] = _Update(version, time.monotonic())
        elif time.monotonic() - last_update.time > self._seconds:
            return Frozen(process, status["phase"], status["step"], self._seconds)
        return None

    def _check_startup(self, process: int) -> Frozen | None:
        """Checks a process without a status. It is frozen only if its first one is overdue."""
        timeout = self._seconds + STARTUP_SECONDS
        if time.monotonic() - self._start_time > timeout and process not in self._last_updates:
            return Frozen(process, phase="", step=0, seconds=timeout)
        return None


def freeze_timeout_seconds() -> float:
    """The time after which a silent process counts as frozen. A short stall timeout shortens it too."""
    return min(watchdog.FROZEN_SECONDS, watchdog.stall_timeout_seconds())


def is_stopped(pid: int) -> bool:
    """Whether a process of this host is stopped by a signal."""
    return _read_os_status(pid) == psutil.STATUS_STOPPED


def is_running(pid: int) -> bool:
    """Whether a process with this id runs on this host; zombies do not count."""
    return _read_os_status(pid) not in ("", psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def _read_os_status(pid: int) -> str:
    try:
        return psutil.Process(pid).status()
    except psutil.Error:  # There is no such process.
        return ""
