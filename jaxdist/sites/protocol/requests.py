"""All that the protocol asks of the world. Each docstring says what the answer is.

A procedure yields one request, or a list of requests to the store that may run at the same time.
When a site is asked to stop, any request that needs the store or waits for it may raise `Interrupted`.
"""

from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jaxdist.sites.protocol.records import (
    CountedUpdate,
    EvaluationResult,
    Header,
    MessageId,
    Report,
    Round,
)

type Procedure[Result] = Generator[Any, Any, Result]

# The folders of the store, under the names that released versions have given them.
ROUNDS = "members"
EVALUATIONS = "verdicts"
# Each of these has a subfolder for each site.
MESSAGES = "messages"
SNAPSHOTS = "snapshots"
REPORTS = "reports"
DECLARATIONS = "privacy"
JOINED = "joined"
LOCKS = "jobs"
# `slices/N/plans` has the plans of round N, and `slices/N/A` the slices of plan A.
SLICES = "slices"
PLANS = "plans"

# A site announces one of these in place of a round while nobody has to wait for it.
AWAY = 2**53
AWAY_WITHOUT_SNAPSHOT = AWAY + 1
RETIRED = AWAY - 1  # It announces this when its privacy budget is spent.
LEFT = AWAY - 2  # It announces this when its loop has ended before the training.
NEEDS_NO_SNAPSHOT = AWAY, RETIRED, LEFT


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
    record: Round | EvaluationResult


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
    """Starts a procedure that uses only the store, unless the previous one is still running."""

    procedure: Procedure[None]


class Judge(NamedTuple):
    """The `EvaluationResult` that follows from the reports, by site, and from the earlier results."""

    step: int
    reports: Mapping[int, Report]
    earlier: Sequence[EvaluationResult]


class StepsLeft(NamedTuple):
    """How many more local steps the privacy budget of this site covers."""


class Spend(NamedTuple):
    """Writes the steps that this site's state has seen into its ledger; False if they exceed its budget."""


# All processes of a site carry out the following requests together. Those before `Encode` need no device,
# and so work in the background too.


class Pause(NamedTuple):
    """Whether the site has been asked to stop; if not, it sleeps first."""

    seconds: float


class Send(NamedTuple):
    """Writes this site's message, and answers with its header. It may read that of `other` meanwhile."""

    number: int
    header: Header
    other: int | None


class ReadBack(NamedTuple):
    """Why the stored message of this site cannot be read; empty if it can."""

    number: int


class Fetch(NamedTuple):
    """Reads the messages of a round into memory, and answers with `Summed`."""

    number: int
    updates: Sequence[CountedUpdate]


class ReduceSlice(NamedTuple):
    """Averages a slice of some messages, publishes it unless it exists, and answers with `Summed`."""

    number: int
    attempt: int
    version: str
    part: int
    updates: Sequence[CountedUpdate]


class FetchSlices(NamedTuple):
    """Reads published slices into memory, and answers with `Summed`."""

    number: int
    attempt: int
    version: str
    parts: Sequence[int]


class Encode(NamedTuple):
    """Computes the message of this site, and answers with the step of its newest checkpoint."""

    number: int


class Sketch(NamedTuple):
    """A sketch of the current outer parameters. With a delay, `Sum` saves the time for one."""


class Launch(NamedTuple):
    """Runs the procedure of a round while the site trains, after those of the earlier rounds."""

    number: int
    procedure: Procedure[None]


class Await(NamedTuple):
    """Whether that procedure has ended. It waits for so many seconds, or with None until it has."""

    number: int
    seconds: float | None


class Cancel(NamedTuple):
    """Interrupts those procedures at their next pause, waits for them, and frees their messages."""


class Sum(NamedTuple):
    """Sums messages, or joins the fetched slices, and answers with `Summed`. The model stays as it is.

    With `is_replay`, the outer step at `step` is applied to what `Load` has loaded.
    """

    number: int
    updates: Sequence[CountedUpdate]
    step: int
    is_replay: bool = False


class Summed(NamedTuple):
    """The answer to a request that reads arrays.

    Attributes:
      sketch: a sketch of the outer parameters that result.
      headers: the headers of the messages that were read, in order. With a fault, the next one is to blame.
      fault: why a file cannot be read; empty if all can.
      read_bytes: the size of the messages that came from the store.
      published_bytes: the size of the slices that this site has published.
    """

    sketch: Sequence[float] = ()
    headers: Sequence[Header] = ()
    fault: str = ""
    read_bytes: int = 0
    published_bytes: int = 0


class Release(NamedTuple):
    """Frees the messages of a round. With `counts`, error feedback continues from the one that was sent."""

    number: int
    counts: bool


class Apply(NamedTuple):
    """Takes the outer step along the last sum. A site that is behind skips to `step`, as in `Adopt`."""

    step: int
    schedules: Sequence[MessageId]
    with_statistics: bool = True


class Load(NamedTuple):
    """Loads a snapshot from the site of each part, or else this site's outer state; answers with `Summed`."""

    number: int
    sites: Sequence[int]


class Adopt(NamedTuple):
    """Continues at a step from what was loaded and replayed.

    A site that is behind takes the schedules of the snapshot if `is_snapshot_current`, or else those of the
    first readable one of some messages.
    """

    step: int
    schedules: Sequence[MessageId]
    is_snapshot_current: bool = False


class StoreSnapshot(NamedTuple):
    """Stores the outer state after a round in the background. Schedules are valid only at its end."""

    number: int
    version: str
    parts: Sequence[int]
    has_schedules: bool = True


class Flush(NamedTuple):
    """Waits for all work in the background."""


class Evaluate(NamedTuple):
    """The `Report` on the current model, given the steps of the earlier results and of the best model."""

    earlier: Sequence[int]
    best: int


class Interrupted(Exception):
    """The site stops waiting, and can resume later. It has a message unless the site was asked to stop."""


class WaitedInVain(Interrupted):
    """Too few sites have come by the deadline."""


def resume(procedure: Procedure[Any], answer: Any) -> Any:
    """Gives a procedure the answer to its request, which may be `Interrupted`, and returns its next one."""
    if isinstance(answer, Interrupted):
        return procedure.throw(answer)
    return procedure.send(answer)


def pause(seconds: float) -> Procedure[None]:
    """Sleeps, or raises `Interrupted`."""
    if (yield Pause(seconds)):
        raise Interrupted


def filter_running(sites: Iterable[int]) -> Procedure[list[int]]:
    """Those of some sites that are running, in order."""
    sites = sorted(sites)
    answers = yield [IsRunning(site) for site in sites]
    return [site for site, is_running in zip(sites, answers, strict=True) if is_running]
