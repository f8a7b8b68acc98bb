"""The head of a message or of a stored outer state, which is read without its arrays and without JAX."""

import json
from typing import Any, NamedTuple

from jaxdist.joint.shared_folder import Shared
from jaxdist.storage import manifest, paths

MESSAGES, SNAPSHOTS, HEAD = "messages", "snapshots", ".head"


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
      time: seconds since the epoch, by the clock of the job. It is only shown to users.
      token: a random name of these arrays, which their files have too.
    """

    version: str = ""
    saved: int = 0
    step: int = 0
    steps: int = 0
    examples: int = 0
    size_bytes: int = 0
    waited_seconds: float = 0.0
    time: float = 0.0
    token: str = ""


class Head(NamedTuple):
    """The file that is written last, and makes a message exist.

    Attributes:
      stamp: of the message.
      leaves: its arrays, as lists of the fields of `pieces.Leaf`; None: an earlier release has written the
        message as a checkpoint.
      codec: with which its files are compressed; empty: they are not.
    """

    stamp: Stamp
    leaves: list[Any] | None
    codec: str = ""


def message_folder(job: int) -> str:
    """The folder of the messages of a job."""
    return f"{MESSAGES}/{job}"


def snapshot_folder(job: int) -> str:
    """The folder of the outer states that a job has stored."""
    return f"{SNAPSHOTS}/{job}"


def stamp_of(fields: dict[str, Any]) -> Stamp:
    """The stamp with these fields; those of later releases are left out."""
    return Stamp(**{name: fields[name] for name in Stamp._fields if name in fields})


def stored(shared: Shared, folder: str) -> list[int]:
    """The rounds for which a folder has a head, valid or not; oldest first."""
    old = manifest.saved(shared.path(folder)) if shared.has_checkpoints else []
    return sorted({*shared.numbers(folder, HEAD), *old})


def write_head(shared: Shared, folder: str, number: int, head: Head) -> None:
    """Writes a head."""
    fields = {**head._asdict(), "stamp": head.stamp._asdict()}
    shared.write(f"{folder}/{number}{HEAD}", json.dumps(fields).encode())


def read_head(shared: Shared, folder: str, number: int) -> Head | None:
    """The head of a round in a folder; None if there is none.

    Raises:
      Invalid: it is damaged, or not sealed for this place.
    """
    try:
        fields = json.loads(bytes(shared.read(f"{folder}/{number}{HEAD}")))
    except FileNotFoundError:
        old = shared.path(f"{folder}/{number}")
        if shared.has_checkpoints and paths.exists(old / manifest.MANIFEST):
            return Head(stamp_of(manifest.read_extra(old)), None)
        return None
    return Head(stamp_of(fields["stamp"]), fields["leaves"], fields["codec"])


def read_stamp(shared: Shared, folder: str, number: int) -> Stamp | None:
    """The stamp of a round in a folder; None if its head is missing or invalid."""
    try:
        head = read_head(shared, folder, number)
    except ValueError:
        return None
    return head and head.stamp
