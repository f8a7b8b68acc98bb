"""Detects frozen processes: stopped by a signal, or stuck in a library that holds the interpreter lock."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from jaxdist import limits
from jaxdist.processes.lifecycle import heartbeats, protocol, watchdog

# Extra time until the first status of a process: importing JAX is slow on a busy host.
BEGIN_SECONDS = 60.0


class Frozen(NamedTuple):
    """A process that no longer updates its status.

    Attributes:
      process: number of the process.
      phase: its last phase; empty: it never wrote a status.
      step: its last step.
      seconds: time without an update.
    """

    process: int
    phase: str
    step: int
    seconds: float


def watcher(
    folder: Path,
    pids: Sequence[int],
    *,
    seconds: float = watchdog.FROZEN_SECONDS,
    first: int = 0,
) -> Callable[[], Frozen | None]:
    """Returns `poll()`, which finds the first process whose status has not changed for `seconds`.

    A thread of each process writes its status twice a second whatever the training loop does. If the disk is
    full it updates the file's time (`lifecycle/watchdog.py`). Time is measured here by a monotonic
    clock, which does not advance while the host sleeps.

    Args:
      folder: the run folder.
      pids: process ids, ordered by process. A status written by another pid is ignored.
      seconds: time without an update after which a process counts as frozen.
      first: the number of the first of these processes.
    """
    begun = time.monotonic()
    seen: dict[int, tuple[Any, float]] = {}

    def look() -> Frozen | None:
        for process, pid in enumerate(pids, first):
            try:
                file = heartbeats.status_folder(folder) / protocol.file_of(process)
                status = limits.parsed_json(file.read_bytes(), file)
                sign = status["time"], file.stat().st_mtime_ns
            except (OSError, ValueError):
                status, sign = dict[str, Any](pid=None), None
            if status["pid"] != pid:
                if time.monotonic() - begun > seconds + BEGIN_SECONDS and process not in seen:
                    return Frozen(process, "", 0, seconds + BEGIN_SECONDS)
                continue
            if status["phase"] == "end":
                continue
            last, since = seen.get(process, (None, 0.0))
            if last != sign:
                seen[process] = sign, time.monotonic()
            elif time.monotonic() - since > seconds:
                return Frozen(process, status["phase"], status["step"], seconds)
        return None

    return look


def is_stopped(pid: int) -> bool:
    """Whether a process of this host is stopped by a signal."""
    return _status(pid) == psutil.STATUS_STOPPED


def is_running(pid: int) -> bool:
    """Whether a process with this id runs on this host; zombies do not count."""
    return _status(pid) not in ("", psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def _status(pid: int) -> str:
    try:
        return psutil.Process(pid).status()
    except psutil.Error:  # there is no such process
        return ""
