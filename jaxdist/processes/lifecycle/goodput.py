"""Goodput: the share of a run's wall time that went into training, over all restarts.

A *life* is the time from one start of process 0 to its end. The process counts its seconds in each phase
(`watchdog.py`). Before its last status is overwritten or removed, that status is appended to
`status/lives.jsonl`.
"""

import contextlib
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.processes.lifecycle import heartbeats, protocol

LIVES_BYTES = 2**25  # This is enough for a hundred thousand lives.
TRAINING, AGAIN, DOWN = "training", "steps done again", "down"
KINDS = {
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


class Goodput(NamedTuple):
    """How the wall time of a run divides into training and overheads.

    Attributes:
      seconds: the whole time, without the pauses after a stop that somebody asked for.
      shares: the fractions of this time by activity, which sum to 1. Steps after the checkpoint from which
        the next life resumed are `"steps done again"`, and between two lives the run is `"down"`.
    """

    seconds: float
    shares: Mapping[str, float]


def is_start(phase: str) -> bool:
    """Whether a process that is in this phase has not yet begun to train.

    >>> is_start("compile"), is_start("save")
    (True, False)
    """
    return KINDS.get(phase, "starting") in ("starting", "compiling")


def append_life(folder: Path) -> None:
    """Appends the last status of process 0 to the lives of a run, before that status is replaced."""
    status = heartbeats.status_folder(folder)
    life = _life(heartbeats.text_of(status / protocol.file_of(0), heartbeats.STATUS_BYTES))
    if life is not None:
        with contextlib.suppress(OSError), (status / protocol.LIVES).open("a") as lives:
            lives.write(json.dumps(life) + "\n")


def forget(folder: Path) -> None:
    """Removes the status files of an earlier attempt; a living process writes a new one at once."""
    append_life(folder)
    for file in heartbeats.status_folder(folder).glob("*.json"):
        with contextlib.suppress(OSError):
            file.unlink()


def read_goodput(folder: Path) -> Goodput | None:
    """The goodput of a run; None if nothing is known of its time."""
    status = heartbeats.status_folder(folder)
    texts = heartbeats.text_of(status / protocol.LIVES, LIVES_BYTES).splitlines()
    texts.append(heartbeats.text_of(status / protocol.file_of(0), heartbeats.STATUS_BYTES))
    return goodput([life for life in map(_life, texts) if life is not None])


def goodput(lives: Sequence[Mapping[str, Any]]) -> Goodput | None:
    """Computes the goodput of a run from its lives, which must be in chronological order.

    Args:
      lives: for each life, the `time` of its end, the `seconds` by phase, its last `step` and `phase`, the
        `first` step that it trained (None if it did not get that far), and the `restarts` of its job before
        it.

    Example:
      Of the 20 steps of the first life 5 were not saved. The second began 2 s after it had died.

      >>> life = {"time": 30.0, "seconds": {"compile": 10.0, "step": 20.0}, "phase": "step"}
      >>> lives = [{**life, "first": 0, "step": 20}]
      >>> lives.append({**life, "time": 40.0, "seconds": {"step": 8.0}, "first": 15, "step": 23})
      >>> total = goodput(lives)
      >>> total.seconds, {name: 40 * share for name, share in total.shares.items()}
      (40.0, {'compiling': 10.0, 'training': 23.0, 'steps done again': 5.0, 'down': 2.0})
    """
    seconds: defaultdict[str, float] = defaultdict(float)
    for life in lives:
        for phase, value in life["seconds"].items():
            seconds[KINDS.get(phase, "starting")] += value
    # The earliest step at which a later life resumed. All work after it was repeated.
    kept = math.inf
    for life in reversed([life for life in lives if life["first"] is not None]):
        taken, lost = life["step"] - life["first"], life["step"] - kept
        kept = min(kept, life["first"])
        if taken > 0 and lost > 0:
            spent = sum(life["seconds"].get(phase, 0.0) for phase in ("step", "report"))
            seconds[TRAINING] -= spent * min(lost / taken, 1.0)
            seconds[AGAIN] += spent * min(lost / taken, 1.0)
    for life, after in pairwise(lives):
        # A requested stop is not downtime, unless an elastic job restarted by itself to resize.
        if life["phase"] != "end" or after.get("restarts", 0) > life.get("restarts", 0):
            began = after["time"] - sum(after["seconds"].values())
            seconds[DOWN] += max(began - life["time"], 0.0)
    total = sum(seconds.values())
    if not total:
        return None
    return Goodput(total, {name: value / total for name, value in seconds.items() if value})


def label(activity: str) -> str:
    """The name of an activity as it is printed; the keys of `jaxdist status --json` cannot change.

    >>> label(KINDS["outer"])
    'waiting for other sites'
    """
    return activity.replace("jobs", "sites")


def text(total: Goodput) -> str:
    """Formats the goodput as one line.

    >>> text(Goodput(7200.0, {"training": 0.905, "starting": 0.002, "saving": 0.09, "down": 0.003}))
    '90.5 % of 2.0 h; saving 9.0 %, down 0.3 %, starting 0.2 %'
    """
    rest = sorted((share, name) for name, share in total.shares.items() if name != TRAINING)
    others = ", ".join(f"{label(name)} {100 * share:.1f} %" for share, name in reversed(rest))
    share = 100 * total.shares.get(TRAINING, 0.0)
    return f"{share:.1f} % of {duration(total.seconds)}{others and f'; {others}'}"


def duration(seconds: float) -> str:
    """A time in hours, minutes or seconds.

    >>> duration(5400), duration(90), duration(9)
    ('1.5 h', '1.5 min', '9.0 s')
    """
    sizes: Iterable[tuple[str, float]] = (("h", 3600), ("min", 60))
    for unit, size in sizes:
        if seconds >= size:
            return f"{seconds / size:.1f} {unit}"
    return f"{seconds:.1f} s"


def _life(written: str) -> dict[str, Any] | None:
    """Parses a life; None if its line is truncated, or is from a release that wrote fewer fields."""
    line = heartbeats.record(written)
    fields = {"time": float, "step": int, "phase": str}
    seconds = line.get("seconds")
    if not heartbeats.fits(line, fields) or not isinstance(seconds, dict):
        return None
    first = line["first"] if heartbeats.fits(line, {"first": int}) else None
    known = {name: x for name, x in seconds.items() if heartbeats.fits({name: x}, {name: float})}
    restarts = line["restarts"] if heartbeats.fits(line, {"restarts": int}) else 0
    kept = {name: line[name] for name in fields}
    return {**kept, "first": first, "restarts": restarts, "seconds": known}
