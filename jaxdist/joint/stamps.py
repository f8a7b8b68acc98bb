"""What a job says of each message and outer state that it stores; it is read without their arrays."""

from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.joint import rounds
from jaxdist.storage import manifest


class Stamp(NamedTuple):
    """What is stored with a message; an outer state has the first two. Earlier releases stored only these.

    Attributes:
      version: of the outer parameters from which the message starts, or which the outer state has; see
        `rounds.Round`.
      saved: the round from which the job would go on after a kill. It may read the messages since then.
      step: of the job.
      steps: those that it has taken since it took over these outer parameters.
      examples: of these steps.
      size_bytes: of the arrays.
      waited_seconds: for the other jobs, at the outer step before.
      time: seconds since the epoch, by the clock of the job.
    """

    version: str = ""
    saved: int = 0
    step: int = 0
    steps: int = 0
    examples: int = 0
    size_bytes: int = 0
    waited_seconds: float = 0.0
    time: float = 0.0


def stamp_of(extra: dict[str, Any]) -> Stamp:
    """The stamp in an `extra`; fields of later releases are left out."""
    return Stamp(**{name: extra[name] for name in Stamp._fields if name in extra})


def of_message(root: Path, job: int, number: int) -> Stamp:
    """The stamp of what a job has contributed to a round; an empty one if that is gone or damaged."""
    return stamp_of(manifest.read_extra(rounds.message_folder(root, job) / str(number)))
