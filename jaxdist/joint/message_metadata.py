"""The header of a message or a snapshot, which can be read without its arrays and without JAX."""

import json
from typing import Any, NamedTuple

from jaxdist.joint.shared_folder import Shared
from jaxdist.storage import manifest, paths

MESSAGES, SNAPSHOTS, HEAD = "messages", "snapshots", ".head"

# The site that wrote a message, and its round.
MessageId = tuple[int, int]


class Metadata(NamedTuple):
    """The metadata of a message. Snapshots, and messages of earlier releases, have only the first two fields.

    Attributes:
      version: the version of the outer parameters that the message starts from, or that the snapshot holds;
        see `rounds.Round`.
      saved: the round from which the site would resume after a kill. It may still need the messages since
        then.
      steps: the local steps that the site has taken since it adopted these outer parameters.
      examples: the examples in these steps.
      size_bytes: the size of the arrays.
      waited_seconds: how long the site waited for the others at the previous outer step.
      time: seconds since the epoch, by the clock of the site. It is only shown to users.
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
    """The header of a message, which is written last and so commits the message.

    Attributes:
      stamp: the metadata of the message.
      leaves: its arrays, as lists of the fields of `pieces.Leaf`. None means that an earlier release wrote
        the message as a checkpoint.
      codec: the compression of its files; empty if they are not compressed.
    """

    stamp: Metadata
    leaves: list[Any] | None
    codec: str = ""


def message_folder(job: int) -> str:
    """The folder of the messages of a site."""
    return f"{MESSAGES}/{job}"


def snapshot_folder(job: int) -> str:
    """The folder of the outer states that a site has stored."""
    return f"{SNAPSHOTS}/{job}"


def metadata_from_json(fields: dict[str, Any]) -> Metadata:
    """Makes the metadata from stored fields, and ignores those of later releases."""
    return Metadata(**{name: fields[name] for name in Metadata._fields if name in fields})


def stored(shared: Shared, folder: str) -> list[int]:
    """The rounds for which a folder has a header, valid or not, oldest first."""
    old = manifest.saved(shared.path(folder)) if shared.has_checkpoints else []
    return sorted({*shared.numbers(folder, HEAD), *old})


def write_head(shared: Shared, folder: str, number: int, head: Head) -> None:
    """Writes the header of a message."""
    fields = {**head._asdict(), "stamp": head.stamp._asdict()}
    shared.write(f"{folder}/{number}{HEAD}", json.dumps(fields).encode())


def read_head(shared: Shared, folder: str, number: int) -> Head | None:
    """Reads the header of a round in a folder; None if there is none.

    Raises:
      Invalid: it is damaged, or not sealed for this place.
    """
    try:
        fields = json.loads(bytes(shared.read(f"{folder}/{number}{HEAD}")))
    except FileNotFoundError:
        old = shared.path(f"{folder}/{number}")
        if shared.has_checkpoints and paths.exists(old / manifest.MANIFEST):
            return Head(metadata_from_json(manifest.read_extra(old)), None)
        return None
    return Head(metadata_from_json(fields["stamp"]), fields["leaves"], fields["codec"])


def read_metadata(shared: Shared, folder: str, number: int) -> Metadata | None:
    """Reads the metadata of a round in a folder; None if its header is missing or invalid."""
    try:
        head = read_head(shared, folder, number)
    except ValueError:
        return None
    return head and head.stamp
