"""Reads the progress of runs from their metrics, locks and status files."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import status
from jaxdist.run.reports.sample import read_sample
from jaxdist.storage import file_lock, paths
from jaxdist.storage.stored_run import RunState, StoredRun

LEAST_SECONDS = 1.0  # A shorter time gives no reliable speed.
RATE_SECONDS = 10.0  # The speed is averaged over at least this time, if the run has lasted as long.
TRAINING, DONE, STOPPED, STARTING = "training", "done", "stopped", "starting"


class Progress(NamedTuple):
    """The progress of a run.

    Attributes:
      phase: what it is doing, or else its `RunState`.
      goes_on: whether a process trains it, or will after a restart.
      sweep_goes_on: whether it belongs to a sweep that continues, which may start or resume runs later.
      step: the last step.
      steps: the number of steps; None if unknown.
      rate: steps per second; 0 if unknown, or if the run is not training.
      stragglers: the processes that delay the others, with reasons.
      newest: the newest value of each metric.
      losses: the loss of each step.
    """

    name: str
    phase: str
    goes_on: bool
    sweep_goes_on: bool
    step: int
    steps: int | None
    rate: float
    stragglers: str
    newest: Mapping[str, float]
    losses: Sequence[float]

    @property
    def seconds_left(self) -> float | None:
        """The time until the last step at the present speed; None if unknown."""
        if not self.goes_on or not self.steps or not self.rate:
            return None
        return max(self.steps - self.step, 0) / self.rate


def read(name: str, folder: Path, *, lines: Sequence[Mapping[str, Any]], now: float) -> Progress:
    """Reads the progress of a run.

    Args:
      lines: its metrics records.
      now: seconds since the epoch.
    """
    stored = StoredRun.observe(folder)
    try:
        seen = status.read_status(folder, now=now)
    except Refused:  # the runs of a sweep have no status
        seen: dict[str, Any] = {"phase": None, "step": None}
    active = stored.state is RunState.RUNNING
    step = max(lines[-1]["step"] if lines else 0, seen["step"] or 0)
    if not active:
        phase = str(stored.state)
    elif seen["phase"] in ("step", status.DEAD):
        phase = TRAINING
    else:
        phase = seen["phase"] or (TRAINING if lines else STARTING)
    is_remote = paths.is_remote(folder)
    late = [
        f"process {s['process']}: {'; '.join(s['reasons'])}" for s in seen.get("stragglers", ())
    ]
    return Progress(
        name=name,
        phase=phase,
        goes_on=active,
        sweep_goes_on=not is_remote
        and file_lock.is_held(folder.absolute().parent / protocol.SWEEP_LOCK),
        step=step,
        steps=stored.steps,
        rate=(rate_of(lines) or seen.get("steps_per_second", 0.0)) if active else 0.0,
        stragglers=", ".join(late) if active else "",
        newest={name: value for line in lines for name, value in line.items()},
        losses=[line["loss"] for line in lines],
    )


def read_status(folder: Path, *, now: float) -> dict[str, Any]:
    """The status of any run, including those of `jd.train` and sweeps, which write no status files."""
    stored = StoredRun.observe(folder)
    try:
        return status.read_status(folder, now=now) | {"state": str(stored.state)}
    except Refused:
        if not os.path.isfile(str(folder / status.RECORD)):
            raise
    run = read("", folder, lines=read_sample(folder), now=now)
    if stored.has_writer:
        phase = TRAINING if run.step else STARTING
    else:
        phase = DONE if stored.state.is_complete else STOPPED
    return {
        "run_folder": str(folder),
        "state": str(stored.state),
        "phase": phase,
        "step": run.step,
        "steps": run.steps,
        "steps_per_second": run.rate,
        "last_checkpoint": status.read_last_checkpoint(folder, now),
    }


def rate_of(lines: Sequence[Mapping[str, Any]]) -> float:
    """Steps per second over the last seconds, from the records of a run; 0 if unknown.

    A report writes the records of several steps at once, so these have the same time.

    >>> rate_of([{"step": n, "seconds": 20 + n // 10} for n in range(200)])
    10.0
    """
    if not lines:
        return 0.0
    last = lines[-1]
    before = lines[0]
    for line in reversed(lines):
        if last["seconds"] - line["seconds"] >= RATE_SECONDS:
            before = line
            break
    seconds = last["seconds"] - before["seconds"]
    return (last["step"] - before["step"]) / seconds if seconds >= LEAST_SECONDS else 0.0
