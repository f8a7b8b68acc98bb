"""How all jobs of a training are doing, read from the folder that they share; independent of JAX."""

from pathlib import Path
from typing import NamedTuple

from jaxdist.joint import agreement, rounds, stamps
from jaxdist.joint.rounds import Round
from jaxdist.storage import paths

RECENT = 10  # rounds that are looked at


class Part(NamedTuple):
    """The part of a job in a training.

    Attributes:
      job: its number.
      counted: in how many of the recent rounds it was in the mean.
      rounds: the number of these.
      share: its mean weight in them.
      behind: the rounds since that for which it last delivered; None: no message of it is stored.
      steps: of that delivery; this and the following are None if it does not tell.
      size_bytes: of that delivery.
      waited_seconds: for the others, at the outer step before it.
      seconds_ago: since it, by the clock of that job.
    """

    job: int
    counted: int
    rounds: int
    share: float
    behind: int | None = None
    steps: int | None = None
    size_bytes: int | None = None
    waited_seconds: float | None = None
    seconds_ago: float | None = None


def shared_folder(folder: Path) -> Path | None:
    """The folder of the jobs, from that of a run or from itself; None if it is neither."""
    try:
        return paths.folder(paths.read(folder / agreement.PLACE).decode(errors="replace"))
    except (FileNotFoundError, NotADirectoryError):
        is_shared = paths.exists(folder / agreement.RECORD) and paths.children(folder / "jobs")
        return folder if is_shared else None


def parts(root: Path, *, now: float) -> list[Part]:
    """The part of each job; `now` is seconds since the epoch."""
    numbers = rounds.decided(root)[-RECENT:]
    recent = [_weights(chosen) for number in numbers if (chosen := rounds.read(root, number))]
    result = []
    for job in range(agreement.read(root).get("jobs", 0)):
        weights = [each[job] for each in recent if job in each]
        part = Part(job, len(weights), len(recent), sum(weights) / max(len(recent), 1))
        if written := rounds.written(root, job):
            part = part._replace(behind=max([written[-1], *numbers]) - written[-1])
            if (stamp := stamps.of_message(root, job, written[-1])).time:
                ago = max(now - stamp.time, 0)
                part = Part(*part[:5], stamp.steps, stamp.size_bytes, stamp.waited_seconds, ago)
        result.append(part)
    return result


def _weights(chosen: Round) -> dict[int, float]:
    """The weight of each job that counts in a round."""
    if not chosen.deliveries:
        return dict.fromkeys(chosen.jobs, 1 / len(chosen.jobs))
    weights: dict[int, float] = {}
    for delivery in chosen.delivered():
        weights[delivery.job] = weights.get(delivery.job, 0.0) + delivery.weight
    return weights
