"""Who takes part in each round of a joint training: all jobs read the same.

A round ends with an outer step. In the folder that the jobs share there are

members/N      a `Round` as JSON, created once by the first job that has waited long enough
returning/J    the round from which on job J asks to be waited for
messages/J/N   what job J contributes to round N, a checkpoint; see `jaxdist/joint/messages.py`
"""

import json
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.storage import manifest, paths

MEMBERS, RETURNING, MESSAGES = "members", "returning", "messages"
# Between two looks at a folder, in seconds: on a disk, and in a store, which limits the rate of requests.
PAUSES, PAUSES_OF_STORE = (0.02, 1.0), (0.5, 5.0)
# After this time the user is told which jobs are missing.
QUIET_SECONDS = 10.0


class Delivery(NamedTuple):
    """A message that counts in a round with a quorum.

    Attributes:
      job: that has written it.
      number: of the round for which it was written; an earlier one if it is late.
      step: of the job.
      weight: in the mean; the weights of a round sum to 1, unless no job has taken a step.
    """

    job: int
    number: int
    step: int
    weight: float


class Round(NamedTuple):
    """A round whose members are decided.

    Every outer step gives the outer parameters a new version. A job that has another version than the round
    starts from has another model, whatever the cause, and takes over that of the others.

    Attributes:
      jobs: those that have contributed.
      before: the version from which the round starts; empty: unknown, as in rounds of earlier releases.
      version: that after it, a random name.
      absent: the jobs that had asked to be waited for, and did not come: they need the outer state after it.
      deliveries: the `Delivery` of these jobs, and of late ones. This and the rest are set only by
        `jaxdist/joint/quorum.py`; without them all messages weigh the same.
      counted: for each job, the newest round whose message has counted, in this round or before.
      step: the furthest step of these jobs.
      time: when it was decided, in seconds since the epoch.
    """

    jobs: list[int]
    before: str = ""
    version: str = ""
    absent: Sequence[int] = ()
    deliveries: Sequence[Any] = ()
    counted: Sequence[int] = ()
    step: int = 0
    time: float = 0.0

    def delivered(self) -> list[Delivery]:
        """The deliveries, which JSON has as lists; fields of later releases are left out."""
        return [Delivery(*fields[: len(Delivery._fields)]) for fields in self.deliveries]

    def members(self) -> set[int]:
        """The jobs that count, in time or late."""
        return {*self.jobs, *(delivery.job for delivery in self.delivered())}


def same(version: str, other: str) -> bool:
    """Whether two versions may be the same; an unknown one may be any."""
    return version == other or not (version and other)


def message_folder(root: Path, job: int) -> Path:
    """The folder of the messages of a job."""
    return root / MESSAGES / str(job)


def decided(root: Path) -> list[int]:
    """The rounds whose members are known, oldest first; old ones are removed."""
    return sorted(_numbers(root / MEMBERS))


def written(root: Path, job: int, *, after: int = 0) -> list[int]:
    """The rounds after one for which a job has stored a whole message, oldest first."""
    numbers = sorted(_numbers(message_folder(root, job)))
    return [number for number in numbers if number > after and has_message(root, job, number)]


def _numbers(folder: Path) -> list[int]:
    names = [path.name for path in paths.children(folder)]
    return [int(name) for name in names if name.isascii() and name.isdecimal()]


def read(root: Path, number: int) -> Round | None:
    """A round; None if its members are not decided. Fields of later releases are left out."""
    file = root / MEMBERS / str(number)
    try:
        value = limits.parsed_json(paths.read(file), file)
    except FileNotFoundError:
        return None
    except ValueError:
        value = None
    fields: dict[str, Any] = value if isinstance(value, dict) else {"jobs": value}
    jobs = fields.get("jobs")  # all that the first releases wrote
    if not isinstance(jobs, list) or not jobs or not all(type(job) is int for job in jobs):
        raise Refused(f"{file} was not written by jaxdist: remove it, and resume all sites")
    return Round(**{name: fields[name] for name in Round._fields if name in fields})


def decide(root: Path, number: int, chosen: Round) -> bool:
    """Writes a round; returns False if another job has done so."""
    paths.make(root / MEMBERS)
    return paths.create(root / MEMBERS / str(number), json.dumps(chosen._asdict()))


def ask(root: Path, job: int, number: int) -> None:
    """Asks the other jobs to wait for this one from a round on, and not before."""
    paths.make(root / RETURNING)
    paths.write(root / RETURNING / str(job), str(number))


def asked(root: Path) -> dict[int, int]:
    """By job, the round from which on it asks to be waited for."""
    rounds = {}
    for job in _numbers(root / RETURNING):
        try:
            rounds[job] = int(paths.read(root / RETURNING / str(job)))
        except (FileNotFoundError, ValueError):
            continue
    return rounds


def has_message(root: Path, job: int, number: int) -> bool:
    """Whether a job has contributed to a round."""
    return paths.exists(message_folder(root, job) / str(number) / manifest.MANIFEST)


def deciding(
    root: Path,
    number: int,
    *,
    job: int,
    jobs: int,
    deadline_seconds: float,
    version: str = "",
    check: Callable[[], None] = lambda: None,
    say: Callable[[str], None] = lambda line: None,
    clock: Callable[[], float] = time.monotonic,
) -> Callable[[], Round | None]:
    """Makes `look()` -> the decided round, or None if this job has to wait for others.

    A job is waited for if it took part in the round before, or asks for it; in the first round all are.
    Whoever has contributed when the members are decided takes part.

    Args:
      root: the folder that the jobs share.
      number: of the round.
      job: this job, which has contributed to the round.
      jobs: the number of jobs.
      deadline_seconds: how long to wait, from now on.
      version: from which this job has started.
      check: called before the members are decided; raises an error if the folder is another one now.
      say: called with a line for the user if the wait takes long.
      clock: `clock()` -> seconds.

    Example:
      >>> import tempfile
      >>> folder = tempfile.TemporaryDirectory()
      >>> root, seconds = Path(folder.name), iter([0.0, 5.0, 9.0])
      >>> look = deciding(root, 1, job=0, jobs=2, deadline_seconds=8.0, clock=seconds.__next__)
      >>> look(), look().jobs
      (None, [0])
      >>> folder.cleanup()
    """
    begin, is_reported = clock(), False
    before = read(root, number - 1)
    regular = {*range(jobs)} if before is None else {*before.jobs}
    present = {job}

    def is_present(other: int) -> bool:
        if other not in present and has_message(root, other, number):
            present.add(other)
        return other in present

    def look() -> Round | None:
        nonlocal is_reported
        if (chosen := read(root, number)) is not None:
            return chosen
        waited, back = clock() - begin, asked(root)
        awaited = [x for x in range(jobs) if (back[x] <= number if x in back else x in regular)]
        # A store answers hundreds of requests a second: of many jobs, look only for the next one.
        if waited < deadline_seconds and not all(map(is_present, awaited)):
            if waited >= QUIET_SECONDS and not is_reported:
                is_reported = True
                missing = ", ".join(str(x) for x in awaited if not is_present(x))
                say(f"waiting for site {missing}, up to {deadline_seconds:g} s")
            return None
        members = [x for x in range(jobs) if is_present(x)]
        check()
        return concluded(root, number, Round(members, version), back)

    return look


def concluded(root: Path, number: int, chosen: Round, back: dict[int, int]) -> Round | None:
    """Decides a round and gives it a version, unless another job was faster; `back` is `asked`."""
    absent = sorted(back.keys() - {*chosen.jobs})
    if decide(root, number, chosen._replace(version=secrets.token_hex(8), absent=absent)):
        for other in (x for x in back if back[x] <= number):  # it has been waited for
            paths.unlink(root / RETURNING / str(other), missing_ok=True)
    return read(root, number)


def pauses(root: Path) -> Iterator[float]:
    """The seconds to wait between two looks at the folder: short ones first."""
    pause, longest = PAUSES_OF_STORE if paths.is_remote(root) else PAUSES
    while True:
        yield pause
        pause = min(1.2 * pause, longest)


def forget(root: Path, before: int) -> None:
    """Removes the rounds before one."""
    for number in decided(root):
        if number < before:
            paths.unlink(root / MEMBERS / str(number), missing_ok=True)
