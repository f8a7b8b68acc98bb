"""Reads the status of all sites of a training from their shared folder, without JAX."""

from pathlib import Path
from typing import NamedTuple

from jaxdist.sites import sealing
from jaxdist.sites.folder import agreement, message_metadata, presence, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.key_files import Keys
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import ROUNDS
from jaxdist.sites.protocol.weights import shares
from jaxdist.storage import paths

RECENT = 10  # Rounds of earlier releases carry no totals, so this many recent rounds are summed.


class SiteStatus(NamedTuple):
    """What one site has contributed to a training.

    Attributes:
      job: the number of the site.
      counted: the number of rounds whose mean included the site, on time or late.
      rounds: the number of all rounds.
      share: its mean weight in them.
      behind: the rounds since its last update; None if no message of it is stored.
      steps: the local steps of its last update. This and the following fields are None if they are unknown.
      size_bytes: the size of that update.
      waited_seconds: how long it waited for the others at the outer step before that update.
      seconds_ago: the age of that update, by the clock of the site.
      work: its share of the work of all sites.
      total_steps: the local steps of all its updates that have counted.
      total_examples: the examples in these steps.
      late: the number of its updates that have counted in a later round.
      ignored: the number of its updates that were invalid, or started from another model.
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
    work: float | None = None
    total_steps: int | None = None
    total_examples: int | None = None
    late: int | None = None
    ignored: int | None = None


def shared_folder(folder: Path) -> Path | None:
    """Resolves a shared folder or a site's run folder to the shared folder; None for any other folder."""
    if place := _noted(folder, agreement.PLACE):
        return paths.folder(place)
    # In object storage the locks are gone after the end.
    has_sites = (paths.children(folder / name) for name in (presence.LOCKS, ROUNDS))
    return folder if paths.exists(folder / agreement.RECORD) and any(has_sites) else None


def key_for(root: Path, folder: Path, key_file: Path | None) -> bytes | None:
    """The key of a sealed training: from a file, else from the run in `folder`, else from the environment."""
    if agreement.SEALED not in agreement.read(root):
        return None
    return sealing.read_key(key_file or _noted(folder, agreement.KEY_PLACE) or None)


def _noted(folder: Path, name: str) -> str:
    try:
        return paths.read(folder / name).decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def parts(root: Path, *, now: float, key: bytes | None = None) -> list[SiteStatus]:
    """Reads the status of each site; `now` is seconds since the epoch."""
    shared, facts = agreement.opened(root, Keys(key, is_unverified=True))
    numbers, jobs = rounds.decided(shared)[-RECENT:], facts.get("jobs", 0)
    newest = rounds.read(shared, numbers[-1]) if numbers else None
    result = _whole(newest) if newest and newest.totals else _recent(shared, numbers, jobs)
    for job, part in enumerate(result):
        folder = message_metadata.message_folder(job)
        for last in message_metadata.stored(shared, folder)[-1:]:
            result[job] = part._replace(behind=max([last, *numbers]) - last)
            if (stamp := message_metadata.read_metadata(shared, folder, last)) and stamp.time:
                result[job] = result[job]._replace(
                    steps=stamp.steps,
                    size_bytes=stamp.size_bytes,
                    waited_seconds=stamp.waited_seconds,
                    seconds_ago=max(now - stamp.time, 0),
                )
    return result


def _whole(newest: Round) -> list[SiteStatus]:
    sums, result = newest.totals, []
    each = zip(sums, shares([x.weight for x in sums]), shares([x.work for x in sums]), strict=True)
    for job, (x, weight, work) in enumerate(each):
        part = SiteStatus(
            job, x.rounds, newest.summed, weight, work=work, late=x.late, ignored=x.ignored
        )
        result.append(part._replace(total_steps=x.steps, total_examples=x.examples))
    return result


def _recent(shared: Shared, numbers: list[int], jobs: int) -> list[SiteStatus]:
    recent = [_weights(chosen) for number in numbers if (chosen := rounds.read(shared, number))]
    weights = ([each[job] for each in recent if job in each] for job in range(jobs))
    return [
        SiteStatus(job, len(x), len(recent), sum(x) / max(len(recent), 1))
        for job, x in enumerate(weights)
    ]


def _weights(chosen: Round) -> dict[int, float]:
    """The weight of each site that counts in a round."""
    weights = dict.fromkeys(chosen.members(), 0.0)
    for x, share in zip(
        chosen.deliveries, shares([x.weight for x in chosen.deliveries]), strict=True
    ):
        weights[x.site] += share
    return weights
