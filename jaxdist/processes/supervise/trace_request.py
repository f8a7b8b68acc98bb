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
from jaxdist.storage import atomic, json_fields, run_files
from jaxdist.type_aliases import Log

POLL_SECONDS = 0.1
QUIET_SECONDS = 10.0
MAX_STEPS = 10_000  # A trace is held in memory until its end.
ANSWER_BYTES = 2**16


class Traced(NamedTuple):
    """A trace that a process has written.

    Attributes:
      file: the trace for Perfetto. Its folder also holds a trace for XProf.
      first: the first step in it, counted from 1.
    """

    file: Path
    first: int


def _locate_file(folder: Path, process: int, kind: str) -> Path:
    return run_files.status_folder(folder) / f"trace-{process}.{kind}"


def take_request(folder: Path, process: int) -> int | None:
    """Takes a pending request, and returns its number of steps; None if there is none."""
    file = _locate_file(folder, process, "request")
    if not file.exists():
        return None
    request = heartbeats.parse_record(heartbeats.read_text(file, ANSWER_BYTES))
    with contextlib.suppress(OSError):
        file.unlink()
    return request["steps"] if json_fields.has_fields(request, {"steps": int}) else None


def write_answer(folder: Path, process: int, fields: Mapping[str, str | int]) -> None:
    """Tells the requester where the trace is, by its `folder` and `first` step, or reports an `error`."""
    with (
        contextlib.suppress(OSError),
        atomic.replacing(_locate_file(folder, process, "answer"), durable=False) as file,
    ):
        file.write(json.dumps({**fields}).encode())


def request_trace(
    folder: Path, steps: int, *, process: int = 0, log: Log = lambda line: None
) -> Traced:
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
    if not 1 <= steps <= MAX_STEPS:
        raise Refused(f"--trace {steps}: expected 1 to {MAX_STEPS} steps; write --trace 5")

    request_file = _locate_file(folder, process, "request")
    answer_file = _locate_file(folder, process, "answer")
    _check_is_training(folder, process)
    answer_file.unlink(missing_ok=True)
    with atomic.replacing(request_file, durable=False) as file:
        file.write(json.dumps({"steps": steps}).encode())

    start_time = time.monotonic()
    last_message_time = start_time
    try:
        while not answer_file.exists():
            time.sleep(POLL_SECONDS)
            now = time.monotonic()
            if now - last_message_time >= QUIET_SECONDS:
                last_message_time = now
                seconds = now - start_time
                log(f"waiting for process {process} to trace {steps} steps ({seconds:.0f} s) ...")
                _check_is_training(folder, process)
    finally:
        request_file.unlink(missing_ok=True)
    return _take_answer(answer_file, process)


def _take_answer(answer_file: Path, process: int) -> Traced:
    """Reads and removes an answer, and finds the trace that it names."""
    fields = heartbeats.parse_record(heartbeats.read_text(answer_file, ANSWER_BYTES))
    answer_file.unlink(missing_ok=True)

    newest_trace = None
    if "folder" in fields:
        traces = Path(str(fields["folder"])).rglob("*.trace.json.gz")
        newest_trace = max(traces, key=lambda file: file.stat().st_mtime, default=None)
    if newest_trace is None or not json_fields.has_fields(fields, {"first": int}):
        reason = fields.get("error", "its files are gone")
        raise Refused(f"process {process} wrote no trace: {reason}")
    return Traced(newest_trace, fields["first"])


def _check_is_training(folder: Path, process: int) -> None:
    """Raises an error unless the status visible from this host shows that the process is training."""
    processes = status.read_status(folder, now=time.time()).get("processes") or ()
    training_ranks = [
        summary["process"]
        for summary in processes
        if not summary["dead"] and summary["phase"] != "end"
    ]
    if process not in training_ranks:
        numbers = ", ".join(map(str, training_ranks)) or "none"
        raise Refused(
            f"--trace: process {process} of {folder} does not train (of those that are seen from here, "
            f"these do: {numbers}); write --process with one of them, and run this on its host if the run "
            "is in object storage"
        )
