"""Reads the status of all sites of a training from their shared folder, without JAX."""

from pathlib import Path
from typing import NamedTuple

from jaxdist.sites import sealing
from jaxdist.sites.folder import agreement, declarations, message_headers, presence, rounds
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.key_files import Keys
from jaxdist.sites.protocol.records import Round
from jaxdist.sites.protocol.requests import DECLARATIONS, ROUNDS
from jaxdist.sites.protocol.weights import normalize
from jaxdist.storage import paths, run_files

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
      epsilon: that of the differential privacy which it declares; None if it declares none.
      delta: that of the same declaration.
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
    epsilon: float | None = None
    delta: float | None = None


def find_shared_folder(folder: Path) -> Path | None:
    """Resolves a shared folder or a site's run folder to the shared folder; None for any other folder."""
    location = _read_note(folder, run_files.JOINT_PLACE)
    if location:
        return paths.folder(location)
    if not paths.exists(folder / run_files.JOINT_RECORD):
        return None
    # In object storage the locks are gone after the end.
    has_sites = any(
        paths.children(folder / name) for name in (presence.LOCKS, ROUNDS, DECLARATIONS)
    )
    return folder if has_sites else None


def find_key(root: Path, folder: Path, key_file: Path | None) -> bytes | None:
    """The key of a sealed training: from a file, else from the run in `folder`, else from the environment."""
    if agreement.SEALED not in agreement.read(root):
        return None
    return sealing.read_key(key_file or _read_note(folder, agreement.KEY_PLACE) or None)


def _read_note(folder: Path, name: str) -> str:
    try:
        return paths.read(folder / name).decode(errors="replace")
    except FileNotFoundError, NotADirectoryError:
        return ""


def read_statuses(root: Path, *, now: float, key: bytes | None = None) -> list[SiteStatus]:
    """Reads the status of each site; `now` is seconds since the epoch."""
    shared, facts = agreement.load_training(root, Keys(key, is_unverified=True))
    numbers = rounds.list_decided(shared)[-RECENT:]
    newest = rounds.read(shared, numbers[-1]) if numbers else None
    if newest and newest.totals:
        statuses = _summarize_totals(newest)
    else:
        statuses = _summarize_recent_rounds(shared, numbers, facts.get("jobs", 0))
    for site, guarantee in declarations.read_guarantees(shared).items():
        if site < len(statuses):
            statuses[site] = statuses[site]._replace(**guarantee._asdict())
    newest_round = max(numbers, default=0)
    return [_add_last_update(status, shared, newest_round, now) for status in statuses]


def _add_last_update(
    status: SiteStatus, shared: Shared, newest_round: int, now: float
) -> SiteStatus:
    folder = message_headers.message_folder(status.job)
    sent_rounds = message_headers.list_rounds(shared, folder)
    if not sent_rounds:
        return status
    status = status._replace(behind=max(newest_round - sent_rounds[-1], 0))

    header = message_headers.read_header(shared, folder, sent_rounds[-1])
    if header is None or not header.time:
        return status
    return status._replace(
        steps=header.steps,
        size_bytes=header.size_bytes,
        waited_seconds=header.waited_seconds,
        seconds_ago=max(now - header.time, 0),
    )


def _summarize_totals(record: Round) -> list[SiteStatus]:
    weights = normalize([totals.weight for totals in record.totals])
    work = normalize([totals.work for totals in record.totals])
    return [
        SiteStatus(
            job=site,
            counted=totals.rounds,
            rounds=record.summed,
            share=weights[site],
            work=work[site],
            total_steps=totals.steps,
            total_examples=totals.examples,
            late=totals.late,
            ignored=totals.ignored,
        )
        for site, totals in enumerate(record.totals)
    ]


def _summarize_recent_rounds(shared: Shared, numbers: list[int], sites: int) -> list[SiteStatus]:
    records = [rounds.read(shared, number) for number in numbers]
    by_round = [_sum_weights(record) for record in records if record]
    statuses = []
    for site in range(sites):
        site_weights = [weights[site] for weights in by_round if site in weights]
        share = sum(site_weights) / max(len(by_round), 1)
        statuses.append(SiteStatus(site, len(site_weights), len(by_round), share))
    return statuses


def _sum_weights(record: Round) -> dict[int, float]:
    """The weight of each site that counts in a round."""
    weights = dict.fromkeys(record.members(), 0.0)
    update_shares = normalize([update.weight for update in record.deliveries])
    for update, share in zip(record.deliveries, update_shares, strict=True):
        weights[update.site] += share
    return weights
