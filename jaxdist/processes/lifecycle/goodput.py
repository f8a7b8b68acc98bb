"""Goodput: the share of a run's wall time that went into training, over all restarts.

A *life* is the time from one start of process 0 to its end. The process counts its seconds in each phase
(`watchdog.py`). Before its last status is overwritten or removed, that status is appended to
`status/lives.jsonl`.
"""

import contextlib
import json
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle import heartbeats, protocol
from jaxdist.storage import json_fields, run_files

LIVES_BYTES = 2**25  # This is enough for a hundred thousand lives.
TRAINING = "training"
REPEATED = "steps done again"
DOWN = "down"
ACTIVITY_BY_PHASE = {
    "import": "starting",
    "start": "starting",
    "read": "starting",
    "init": "starting",
    "restore": "starting",
    "compile": "compiling",
    "data": "waiting for data",
    "step": TRAINING,
    "report": TRAINING,
    "outer": "waiting for other jobs",
    "evaluate": "evaluating",
    "save": "saving",
    "end": "saving",
}


class Life(NamedTuple):
    """A line of `status/lives.jsonl`.

    Attributes:
      time: when the life ended, in seconds since the epoch.
      step: its last step.
      phase: its last phase.
      first: the first step that it trained; None if it did not get that far.
      restarts: the number of restarts of its job before it.
      seconds: its time in each phase.
    """

    time: float
    step: int
    phase: str
    first: int | None
    restarts: int
    seconds: dict[str, float]


class Goodput(NamedTuple):
    """How the wall time of a run divides into training and overheads.

    Attributes:
      seconds: the whole time, without the pauses after a stop that somebody asked for.
      shares: the fractions of this time by activity, which sum to 1. Steps after the checkpoint from which
        the next life resumed are `"steps done again"`, and between two lives the run is `"down"`.
    """

    seconds: float
    shares: Mapping[str, float]


def is_startup_phase(phase: str) -> bool:
    """Whether a process that is in this phase has not yet begun to train.

    >>> is_startup_phase("compile"), is_startup_phase("save")
    (True, False)
    """
    return ACTIVITY_BY_PHASE.get(phase, "starting") in ("starting", "compiling")


def append_life(folder: Path) -> None:
    """Appends the last status of process 0 to the lives of a run, before that status is replaced."""
    status_folder = run_files.status_folder(folder)
    life = _parse_life(
        heartbeats.read_text(status_folder / protocol.process_file_name(0), heartbeats.STATUS_BYTES)
    )
    if life is not None:
        with contextlib.suppress(OSError), (status_folder / protocol.LIVES).open("a") as lives:
            lives.write(json.dumps(life._asdict()) + "\n")


def clear_statuses(folder: Path) -> None:
    """Removes the status files of an earlier attempt; a living process writes a new one at once."""
    append_life(folder)
    for file in run_files.status_folder(folder).glob("*.json"):
        with contextlib.suppress(OSError):
            file.unlink()


def read_goodput(folder: Path) -> Goodput | None:
    """The goodput of a run; None if nothing is known of its time."""
    status_folder = run_files.status_folder(folder)
    lines = heartbeats.read_text(status_folder / protocol.LIVES, LIVES_BYTES).splitlines()
    lines.append(
        heartbeats.read_text(status_folder / protocol.process_file_name(0), heartbeats.STATUS_BYTES)
    )
    return compute_goodput([life for life in map(_parse_life, lines) if life is not None])


def compute_goodput(lives: Sequence[Life]) -> Goodput | None:
    """Computes the goodput of a run from its lives, which must be in chronological order.

    Example:
      Of the 20 steps of the first life 5 were not saved. The second began 2 s after it had died.

      >>> seconds = {"compile": 10.0, "step": 20.0}
      >>> first = Life(time=30.0, step=20, phase="step", first=0, restarts=0, seconds=seconds)
      >>> second = Life(time=40.0, step=23, phase="step", first=15, restarts=1, seconds={"step": 8.0})
      >>> total = compute_goodput([first, second])
      >>> total.seconds, {name: 40 * share for name, share in total.shares.items()}
      (40.0, {'compiling': 10.0, 'training': 23.0, 'steps done again': 5.0, 'down': 2.0})
    """
    seconds: defaultdict[str, float] = defaultdict(float)
    for life in lives:
        for phase, value in life.seconds.items():
            seconds[ACTIVITY_BY_PHASE.get(phase, "starting")] += value

    # This is the earliest step at which a later life resumed. All work after it was repeated.
    resume_step = math.inf
    for life in reversed(lives):
        if life.first is None:
            continue
        trained_steps = life.step - life.first
        lost_steps = life.step - resume_step
        resume_step = min(resume_step, life.first)
        if trained_steps > 0 and lost_steps > 0:
            training_seconds = sum(life.seconds.get(phase, 0.0) for phase in ("step", "report"))
            lost_seconds = training_seconds * min(lost_steps / trained_steps, 1.0)
            seconds[TRAINING] -= lost_seconds
            seconds[REPEATED] += lost_seconds

    for life, next_life in pairwise(lives):
        # A requested stop is not downtime, unless an elastic job restarted by itself to resize.
        if life.phase != "end" or next_life.restarts > life.restarts:
            start_time = next_life.time - sum(next_life.seconds.values())
            seconds[DOWN] += max(start_time - life.time, 0.0)

    total = sum(seconds.values())
    if not total:
        return None
    return Goodput(total, {name: value / total for name, value in seconds.items() if value})


def format_activity(activity: str) -> str:
    """The name of an activity as it is printed; the keys of `jaxdist status --json` cannot change.

    >>> format_activity(ACTIVITY_BY_PHASE["outer"])
    'waiting for other sites'
    """
    return activity.replace("jobs", "sites")


def format_goodput(total: Goodput) -> str:
    """Formats the goodput as one line.

    >>> format_goodput(Goodput(7200.0, {"training": 0.905, "starting": 0.002, "saving": 0.09, "down": 0.003}))
    '90.5 % of 2.0 h; saving 9.0 %, down 0.3 %, starting 0.2 %'
    """
    percent = 100 * total.shares.get(TRAINING, 0.0)
    summary = f"{percent:.1f} % of {format_duration(total.seconds)}"

    overheads = sorted((share, name) for name, share in total.shares.items() if name != TRAINING)
    if not overheads:
        return summary
    details = ", ".join(
        f"{format_activity(name)} {100 * share:.1f} %" for share, name in reversed(overheads)
    )
    return f"{summary}; {details}"


def format_duration(seconds: float) -> str:
    """A time in hours, minutes or seconds.

    >>> format_duration(5400), format_duration(90), format_duration(9)
    ('1.5 h', '1.5 min', '9.0 s')
    """
    if seconds >= 3600:
        return f"{seconds / 3600:.1f} h"
    if seconds >= 60:
        return f"{seconds / 60:.1f} min"
    return f"{seconds:.1f} s"


def _parse_life(line: str) -> Life | None:
    """Parses a life; None if its line is truncated, or is from a release that wrote fewer fields."""
    record = heartbeats.parse_record(line)
    if not json_fields.has_fields(record, {"time": float, "step": int, "phase": str}):
        return None
    if not isinstance(record.get("seconds"), dict):
        return None

    optional_fields = json_fields.select_fields(record, {"first": int, "restarts": int})
    return Life(
        time=record["time"],
        step=record["step"],
        phase=record["phase"],
        first=optional_fields.get("first"),
        restarts=optional_fields.get("restarts", 0),
        seconds=json_fields.select_numbers(record["seconds"]),
    )
