"""Asks a process of a run, while it trains, for a trace of its next steps, and waits for the answer.

Both use files in the status folder: `trace-<process>.request`, which the process removes when it begins, and
`trace-<process>.answer`, which it writes when the trace is on disk.
"""

import contextlib
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import heartbeats
from jaxdist.processes.supervise import status
from jaxdist.storage import atomic
from jaxdist.type_aliases import Log

LOOK_SECONDS, QUIET_SECONDS = 0.1, 10.0
MOST_STEPS = 10_000  # a trace is held in memory until its end
ANSWER_BYTES = 2**16


class Traced(NamedTuple):
    """A trace that a process has written.

    Attributes:
      file: the trace for Perfetto. Its folder also holds a trace for XProf.
      first: the first step in it, counted from 1.
    """

    file: Path
    first: int


def _file(folder: Path, process: int, kind: str) -> Path:
    return heartbeats.status_folder(folder) / f"trace-{process}.{kind}"


def take(folder: Path, process: int) -> int | None:
    """Takes a pending request, and returns its number of steps; None if there is none."""
    file = _file(folder, process, "request")
    if not file.exists():
        return None
    request = heartbeats.record(heartbeats.text_of(file, ANSWER_BYTES))
    with contextlib.suppress(OSError):
        file.unlink()
    return request["steps"] if heartbeats.fits(request, {"steps": int}) else None


def answer(folder: Path, process: int, words: Mapping[str, str | int]) -> None:
    """Tells the requester where the trace is, by its `folder` and `first` step, or reports an `error`."""
    with (
        contextlib.suppress(OSError),
        atomic.replacing(_file(folder, process, "answer"), durable=False) as file,
    ):
        file.write(json.dumps({**words}).encode())


def ask(folder: Path, steps: int, *, process: int = 0, log: Log = lambda line: None) -> Traced:
    """Asks a process for a trace of its next steps, and returns when it is on disk.

    Args:
      folder: the run's folder.
      steps: how many steps to trace.
      process: the number of the process.
      log: gets a message while the wait takes long.

    Raises:
      Refused: `steps` is out of range, the process does not train on this host or in this folder, it ends
        before the trace is written, or it cannot write one.
    """
    if not 1 <= steps <= MOST_STEPS:
        raise Refused(f"--trace {steps}: expected 1 to {MOST_STEPS} steps; write --trace 5")
    request, reply = (_file(folder, process, kind) for kind in ("request", "answer"))
    _check_trains(folder, process)
    reply.unlink(missing_ok=True)
    with atomic.replacing(request, durable=False) as file:
        file.write(json.dumps({"steps": steps}).encode())
    asked = reported = time.monotonic()
    try:
        while not reply.exists():
            time.sleep(LOOK_SECONDS)
            now = time.monotonic()
            if now - reported >= QUIET_SECONDS:
                reported = now
                log(
                    f"waiting for process {process} to trace {steps} steps ({now - asked:.0f} s) ..."
                )
                _check_trains(folder, process)
    finally:
        request.unlink(missing_ok=True)
    words = heartbeats.record(heartbeats.text_of(reply, ANSWER_BYTES))
    reply.unlink(missing_ok=True)
    files = Path(str(words.get("folder", ""))).rglob("*.trace.json.gz") if "folder" in words else ()
    newest = max(files, key=lambda file: file.stat().st_mtime, default=None)
    if newest is None or not heartbeats.fits(words, {"first": int}):
        raise Refused(
            f"process {process} wrote no trace: {words.get('error', 'its files are gone')}"
        )
    return Traced(newest, words["first"])


def _check_trains(folder: Path, process: int) -> None:
    """Raises an error unless the status visible from this host shows that the process is training."""
    processes = status.read_status(folder, now=time.time()).get("processes") or ()
    running = [each["process"] for each in processes if not each["dead"] and each["phase"] != "end"]
    if process not in running:
        numbers = ", ".join(map(str, running)) or "none"
        raise Refused(
            f"--trace: process {process} of {folder} does not train (of those that are seen from here, "
            f"these do: {numbers}); write --process with one of them, and run this on its host if the run "
            "is in object storage"
        )
