"""Reads the status files of a run's processes and finds the process that the others wait for.

Each process writes `<process>.json` into `status_folder` twice a second (`lifecycle/watchdog.py`).
"""

import contextlib
import json
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jaxdist.storage.json_fields import has_fields, select_numbers
from jaxdist.storage.run_files import status_folder

# The content of a status file. It has at least the fields of `FIELDS`.
ProcessStatus = dict[str, Any]

# A process that has written no status for this long is frozen, or its host is gone.
SILENT_SECONDS = 5.0
# Descriptions of the phases of a process.
PHASES = {
    "import": "importing JAX",
    "start": "waiting for the other processes",
    "read": "reading the config and the data",
    "init": "preparing the model",
    "restore": "making or restoring the state",
    "compile": "compiling",
    "data": "waiting for data",
    "step": "in the step",
    "report": "recording metrics",
    "outer": "waiting for the other sites",
    "evaluate": "evaluating",
    "save": "saving the checkpoint",
    "end": "finishing",
}
# In these phases processes synchronize; a process in another phase delays the others.
COLLECTIVE_PHASES = ("step", "report", "evaluate", "save", "end")
# Descriptions of the shares of time by which a process delays the others; measured in `rates.py`.
SHARES = {
    "held": "stopped or starved",
    "data": "waits for data",
    "computing": "computes",
    "callback": "in a host callback",
}
# A straggler spends this much more of its time on one of these activities than the median process.
STRAGGLER_SHARE = 0.25
# The required fields of a status; a file without them is ignored.
FIELDS = {
    "process": int,
    "processes": int,
    "pid": int,
    "restarts": int,
    "step": int,
    "phase": str,
    "host": str,
    "time": float,
    "lasted": float,
    "steps_per_second": float,
}
STATUS_BYTES = 2**16


def read_statuses(folder: Path) -> list[ProcessStatus]:
    """The latest status of each process, ordered by process; invalid files are ignored."""
    statuses = []
    for file in status_folder(folder).glob("*.json"):
        if not file.stem.isdecimal():
            continue
        status = parse_record(read_text(file, STATUS_BYTES))
        if has_fields(status, FIELDS):
            status["shares"] = select_numbers(status.get("shares"))
            statuses.append(status)
    return sorted(statuses, key=lambda status: status["process"])


def read_text(file: Path, max_bytes: int) -> str:
    """The text of a file; empty if it cannot be read or has more than `max_bytes` bytes."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        if file.is_file() and file.stat().st_size <= max_bytes:
            return file.read_text("utf-8")
    return ""


def parse_record(text: str) -> dict[str, Any]:
    """Parses a JSON object; empty if the text is truncated, as after a kill, or is no object.

    >>> parse_record('{"step": 7}'), parse_record('{"st')
    ({'step': 7}, {})
    """
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        return {}
    return value if isinstance(value, dict) else {}


def describe_wait(status: ProcessStatus, others: Sequence[ProcessStatus], *, now: float) -> str:
    """Describes what a process waits for.

    Args:
      status: the status of the process.
      others: the statuses of the other processes.
      now: seconds since the epoch.

    Example:
      >>> status = {"process": 0, "phase": "step", "step": 9, "time": 100.0}
      >>> describe_wait(status, [{"process": 1, "phase": "data", "step": 9, "time": 100.0}], now=100.0)
      'waiting for data: process 1'
      >>> describe_wait(status, [{"process": 1, "phase": "save", "step": 7, "time": 90.0}], now=100.0)
      'waiting for process 1, silent for 10 s'
      >>> describe_wait({**status, "phase": "data"}, [], now=100.0)
      'waiting for data: process 0'
      >>> describe_wait({**status, "phase": "start", "processes": 1}, [], now=100.0)
      'starting'
    """
    if status["phase"] == "start" and status["processes"] == 1:
        return "starting"
    if status["phase"] == "data":
        return f"waiting for data: process {status['process']}"
    if status["phase"] in COLLECTIVE_PHASES:
        blockers = list(_describe_blockers(status, others, now))
        if blockers:
            return "; ".join(blockers)
    return PHASES.get(status["phase"], status["phase"])


def _describe_blockers(
    status: ProcessStatus, others: Sequence[ProcessStatus], now: float
) -> Iterator[str]:
    for other in others:
        name = f"process {other['process']}"
        silent_seconds = now - other["time"]
        if silent_seconds > SILENT_SECONDS:
            yield f"waiting for {name}, silent for {silent_seconds:.0f} s"
        elif other["phase"] == "data":
            yield f"waiting for data: {name}"
        elif (other["phase"], other["step"]) != (status["phase"], status["step"]):
            yield f"waiting for {name}, {describe_position(other['phase'], other['step'])}"


def describe_position(phase: str, step: int) -> str:
    """Describes how far a process is.

    >>> describe_position("data", 7), describe_position("save", 7)
    ('in step 8', 'saving the checkpoint after step 7')
    """
    if phase in ("data", "compile", "step", "report"):
        return f"in step {step + 1}"
    return f"{PHASES.get(phase, phase)} after step {step}"


def list_slow_activities(status: ProcessStatus, others: Sequence[ProcessStatus]) -> list[str]:
    """Lists why a process is a straggler: the activities on which it spends far more time than others.

    Waiting for data alone does not make a straggler. If all processes have equally slow data, the one whose
    batch comes last waits for data while the others wait in a collective. So the time to load batches is
    compared instead.

    Example:
      >>> list_slow_activities({"shares": {"held": 0.5}}, [{"shares": {"held": 0.1}}])
      ['stopped or starved 50 % of the time']
      >>> late, early = {"data": 0.9, "loading": 0.95}, {"data": 0.0, "loading": 0.9}
      >>> list_slow_activities({"shares": late}, [{"shares": early}])
      []
    """
    if not others:
        return []

    reasons = []
    for activity, description in SHARES.items():
        compared_activity = "loading" if activity == "data" else activity
        median = statistics.median(_get_share(other, compared_activity) for other in others)
        excess = _get_share(status, compared_activity) - median
        share = _get_share(status, activity)
        if excess >= STRAGGLER_SHARE and share >= STRAGGLER_SHARE:
            reasons.append(f"{description} {100 * share:.0f} % of the time")
    return reasons


def _get_share(status: ProcessStatus, activity: str) -> float:
    return status.get("shares", {}).get(activity, 0.0)
