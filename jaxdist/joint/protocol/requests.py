"""All that the protocol asks of the world. Each docstring says what the answer is.

A procedure yields one request, or a list of requests to the store that may run at the same time.
"""

from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from jaxdist.joint.protocol.records import (
    CountedUpdate,
    MessageId,
    Metadata,
    Report,
    Round,
    Verdict,
)

Result = TypeVar("Result")
Procedure = Generator[Any, Any, Result]

# The folders of the store. Each of the last three has a subfolder for each site.
ROUNDS, VERDICTS = "members", "verdicts"
MESSAGES, SNAPSHOTS, REPORTS = "messages", "snapshots", "reports"


class Now(NamedTuple):
    """The seconds on a clock of this site, which is never compared with that of another."""


class NewName(NamedTuple):
    """A random text."""


class IsRunning(NamedTuple):
    """Whether a site holds its lock."""

    site: int


class Numbers(NamedTuple):
    """The sorted numbers in a folder: its rounds, or without `site` the sites that have a subfolder."""

    folder: str
    site: int | None = None


class Read(NamedTuple):
    """The record of a round in a folder, or None. For a damaged record of a site, a text that says why."""

    folder: str
    number: int
    site: int | None = None


class Create(NamedTuple):
    """Writes a record unless it exists, and answers whether it did. This is the only consensus."""

    folder: str
    number: int
    record: Round | Verdict


class WriteReport(NamedTuple):
    """Writes the report of this site."""

    number: int
    report: Report


class Remove(NamedTuple):
    """Removes the files of all rounds before one."""

    folder: str
    before: int
    site: int | None = None


class Announce(NamedTuple):
    """Asks the others to wait for a returning site from a round on, and not before. None withdraws that."""

    site: int
    number: int | None


class Announced(NamedTuple):
    """The round that each returning site has announced, by site."""


class InBackground(NamedTuple):
    """Starts a procedure that uses only the store, after the previous one has ended."""

    procedure: Procedure[None]


class Judge(NamedTuple):
    """The `Verdict` that follows from the reports, by site, and from the earlier verdicts."""

    step: int
    reports: Mapping[int, Report]
    earlier: Sequence[Verdict]


# All processes of a site carry out the following requests together.


class Pause(NamedTuple):
    """Whether the site has been asked to stop; if not, it sleeps first."""

    seconds: float


class Encode(NamedTuple):
    """Computes the message of this site, and answers with the step of its newest checkpoint."""


class Send(NamedTuple):
    """Writes that message, and answers with its whole metadata. It may read that of `other` meanwhile."""

    number: int
    stamp: Metadata
    other: int | None


class ReadBack(NamedTuple):
    """Why the stored message of this site cannot be read; empty if it can."""

    number: int


class Sum(NamedTuple):
    """Sums messages, and answers with `Summed`. The model stays as it is.

    With `is_replay`, the outer step at `step` is applied to what `Load` has loaded.
    """

    updates: Sequence[CountedUpdate]
    step: int
    is_replay: bool = False


class Summed(NamedTuple):
    """The answer to `Sum` and `Load`.

    Attributes:
      sketch: a sketch of the outer parameters that result.
      stamps: the metadata of the messages that were read, in order. With a fault, the next one is to blame.
      fault: why a file cannot be read; empty if all can.
      read_bytes: the size of the messages that came from the store.
    """

    sketch: Sequence[float] = ()
    stamps: Sequence[Metadata] = ()
    fault: str = ""
    read_bytes: int = 0


class Release(NamedTuple):
    """Frees the messages in memory. With `counts`, error feedback continues from the one that was sent."""

    counts: bool


class Apply(NamedTuple):
    """Takes the outer step along the last sum. A site that is behind skips to `step`, as in `Adopt`."""

    step: int
    schedules: Sequence[MessageId]


class Load(NamedTuple):
    """Loads the snapshot of a site, or with None the outer state of this one, and answers with `Summed`."""

    number: int
    site: int | None


class Adopt(NamedTuple):
    """Continues at a step from what was loaded and replayed, and answers whether it could.

    A site that is behind takes the schedules of the snapshot, or of the first readable one of some messages.
    """

    step: int
    schedules: Sequence[MessageId]


class StoreSnapshot(NamedTuple):
    """Stores the outer state after a round in the background. Schedules are valid only at its end."""

    number: int
    version: str
    has_schedules: bool = True


class Flush(NamedTuple):
    """Waits for all work in the background."""


class Evaluate(NamedTuple):
    """The `Report` on the current model, given the steps of the earlier verdicts and of the best model."""

    earlier: Sequence[int]
    best: int


class Interrupted(Exception):
    """The site stops waiting, and can resume later. It has a message unless the site was asked to stop."""


def pause(seconds: float) -> Procedure[None]:
    """Sleeps, or raises `Interrupted`."""
    if (yield Pause(seconds)):
        raise Interrupted


def running(sites: Iterable[int]) -> Procedure[list[int]]:
    """Those of some sites that are running, in order."""
    sites = sorted(sites)
    answers = yield [IsRunning(site) for site in sites]
    return [site for site, is_running in zip(sites, answers, strict=True) if is_running]
