"""Reads the status files of a run's processes and finds the process that the others wait for.

Each process writes `<process>.json` into `status_folder` twice a second (`lifecycle/watchdog.py`).
"""

import contextlib
import hashlib
import json
import os
import statistics
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxdist.processes.lifecycle import protocol
from jaxdist.storage import home, paths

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
MEETING = ("step", "report", "evaluate", "save", "end")
# Descriptions of the shares of time by which a process delays the others; measured in `rates.py`.
SHARES = {
    "held": "stopped or starved",
    "data": "waits for data",
    "computing": "computes",
    "callback": "in a host callback",
}
MUCH = 0.25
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
LARGEST = 2**53  # every JSON reader represents integers up to this one exactly


def status_folder(folder: Path) -> Path:
    """The local folder for the status files of a run; for a run in object storage, those of this host.

    Example:
      >>> status_folder(Path("runs/a"))
      PosixPath('runs/a/status')
    """
    if not paths.is_remote(folder):
        return folder / protocol.STATUS
    state = home.state_folder() or Path(tempfile.gettempdir(), f"jaxdist-{os.getuid()}")
    name = hashlib.sha256(str(folder).rstrip("/").encode()).hexdigest()[:16]
    return state / protocol.STATUS / name


def read(folder: Path) -> list[dict[str, Any]]:
    """The latest status of each process, ordered by process; invalid files are ignored."""
    statuses = []
    for file in status_folder(folder).glob("*.json"):
        if file.stem.isdecimal():
            status = record(text_of(file, STATUS_BYTES))
            if fits(status, FIELDS):
                shares = status.get("shares")
                status["shares"] = {
                    name: share
                    for name, share in (shares.items() if isinstance(shares, dict) else ())
                    if fits({name: share}, {name: float})
                }
                statuses.append(status)
    return sorted(statuses, key=lambda status: status["process"])


def text_of(file: Path, most: int) -> str:
    """The text of a file; empty if it cannot be read or has more than `most` bytes."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        if file.is_file() and file.stat().st_size <= most:
            return file.read_text("utf-8")
    return ""


def fits(value: Mapping[str, Any], fields: Mapping[str, type]) -> bool:
    """Whether a record has these fields with values of these types; an integer counts as a float.

    >>> fits({"step": 7, "time": 9}, {"step": int, "time": float}), fits({"step": "7"}, {"step": int})
    (True, False)
    """
    return all(_is(value.get(name), kind) for name, kind in fields.items())


def _is(value: Any, kind: type) -> bool:
    if kind is str:
        return isinstance(value, str)
    number = isinstance(value, int if kind is int else int | float) and not isinstance(value, bool)
    return number and 0 <= value <= LARGEST


def record(text: str) -> dict[str, Any]:
    """Parses a JSON object; empty if the text is truncated, as after a kill, or is no object.

    >>> record('{"step": 7}'), record('{"st')
    ({'step': 7}, {})
    """
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def waits(mine: Mapping[str, Any], others: Sequence[Mapping[str, Any]], *, now: float) -> str:
    """Describes what a process waits for.

    Args:
      mine: the status of the process.
      others: the statuses of the other processes.
      now: seconds since the epoch.

    Example:
      >>> mine = {"process": 0, "phase": "step", "step": 9, "time": 100.0}
      >>> waits(mine, [{"process": 1, "phase": "data", "step": 9, "time": 100.0}], now=100.0)
      'waiting for data: process 1'
      >>> waits(mine, [{"process": 1, "phase": "save", "step": 7, "time": 90.0}], now=100.0)
      'waiting for process 1, silent for 10 s'
      >>> waits({**mine, "phase": "data"}, [], now=100.0)
      'waiting for data: process 0'
      >>> waits({**mine, "phase": "start", "processes": 1}, [], now=100.0)
      'starting'
    """
    if mine["phase"] == "start" and mine["processes"] == 1:
        return "starting"
    if mine["phase"] == "data":
        return f"waiting for data: process {mine['process']}"
    if mine["phase"] in MEETING and (keep := list(_blocking_processes(mine, others, now))):
        return "; ".join(keep)
    return PHASES.get(mine["phase"], mine["phase"])


def _blocking_processes(
    mine: Mapping[str, Any], others: Sequence[Mapping[str, Any]], now: float
) -> Iterator[str]:
    for other in others:
        name = f"process {other['process']}"
        if (silent := now - other["time"]) > SILENT_SECONDS:
            yield f"waiting for {name}, silent for {silent:.0f} s"
        elif other["phase"] == "data":
            yield f"waiting for data: {name}"
        elif (other["phase"], other["step"]) != (mine["phase"], mine["step"]):
            yield f"waiting for {name}, {position(other['phase'], other['step'])}"


def position(phase: str, step: int) -> str:
    """Describes how far a process is.

    >>> position("data", 7), position("save", 7)
    ('in step 8', 'saving the checkpoint after step 7')
    """
    inside = phase in ("data", "compile", "step", "report")
    return f"in step {step + 1}" if inside else f"{PHASES.get(phase, phase)} after step {step}"


def slow(status: Mapping[str, Any], others: Sequence[Mapping[str, Any]]) -> list[str]:
    """Lists why a process is a straggler: the activities on which it spends far more time than others.

    Waiting for data alone does not make a straggler. If all processes have equally slow data, the one whose
    batch comes last waits for data while the others wait in a collective. So the time to load batches is
    compared instead.

    Example:
      >>> slow({"shares": {"held": 0.5}}, [{"shares": {"held": 0.1}}])
      ['stopped or starved 50 % of the time']
      >>> late, early = {"data": 0.9, "loading": 0.95}, {"data": 0.0, "loading": 0.9}
      >>> slow({"shares": late}, [{"shares": early}])
      []
    """

    def more(name: str) -> float:
        rest = [other.get("shares", {}).get(name, 0.0) for other in others]
        return share(name) - statistics.median(rest) if rest else 0.0

    def share(name: str) -> float:
        return status.get("shares", {}).get(name, 0.0)

    reasons = []
    for name, words in SHARES.items():
        if more("loading" if name == "data" else name) >= MUCH and share(name) >= MUCH:
            reasons.append(f"{words} {100 * share(name):.0f} % of the time")
    return reasons
