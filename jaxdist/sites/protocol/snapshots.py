"""Which site stores which part of a snapshot, and which snapshots are complete."""

import math
from collections.abc import Callable, Sequence

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.records import Metadata, Round
from jaxdist.sites.protocol.requests import SNAPSHOTS, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals

MISSING = -1  # This stands in for the site of a part that nobody has stored.


def choose_interval(rules: Rules, snapshot_bytes: int, period_bytes: int) -> int:
    """The first multiple of `rules.snapshots` rounds whose messages are as large as a snapshot.

    Args:
      period_bytes: the size of one site's messages for all fragments.

    >>> rules = Rules(0, sites=2, period=1, steps=1000, snapshots=8)
    >>> choose_interval(rules, 141, 141), choose_interval(rules, 141, 1)
    (8, 72)
    """
    periods = rules.snapshots / rules.fragments
    message_bytes = periods * len(rules.first_sites()) * max(period_bytes, 1)
    return rules.snapshots * max(math.ceil(snapshot_bytes / message_bytes), 1)


def stored(newest: int) -> Procedure[list[tuple[int, list[int]]]]:
    """The rounds up to one for which sites have stored something, with these sites, newest first."""
    sites = yield requests.Numbers(SNAPSHOTS)
    listings = yield [requests.Numbers(SNAPSHOTS, site) for site in sites]
    by_round: dict[int, list[int]] = {}
    for site, numbers in zip(sites, listings, strict=True):
        for number in numbers:
            if number <= newest:
                by_round.setdefault(number, []).append(site)
    return sorted(by_round.items(), reverse=True)


def holders(
    rules: Rules,
    number: int,
    sites: Sequence[int],
    fits: Callable[[str], bool] = lambda version: True,
) -> Procedure[list[int]]:
    """A site or `MISSING` for each part of a snapshot, or one site that has it whole."""
    site_by_part = [MISSING] * max(rules.snapshot_parts, 1)
    stamps = yield [requests.Read(SNAPSHOTS, number, site) for site in sites]
    for site, stamp in zip(sites, stamps, strict=True):
        if isinstance(stamp, Metadata) and fits(stamp.version):
            if not stamp.parts:
                return [site]
            for part in stamp.parts:
                site_by_part[part] = site
    return site_by_part


def _assign_parts(rules: Rules, site: int, record: Round) -> set[int]:
    if not rules.snapshot_parts:  # The site that has decided the round stores the only part.
        return {0} if site == record.by else set()
    if site not in record.sites:
        return set()
    return set(range(record.sites.index(site), rules.snapshot_parts, len(record.sites)))


def _store_parts(rules: Rules, number: int, record: Round, parts: set[int]) -> Procedure[None]:
    yield requests.StoreSnapshot(
        number, record.version, sorted(parts) if rules.snapshot_parts else []
    )


def store_if_due(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Stores this site's share of the outer state after a round."""
    is_due = bool(record.absent) or number % rules.snapshots == 0
    if (is_due and rules.topology is None) or rules.is_last(number, record):
        parts = _assign_parts(rules, rules.site, record)
        if parts:
            yield from _store_parts(rules, number, record, parts)


def complete(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Returns when the final model is stored. This site adds the parts that no other one is storing."""
    began = yield requests.Now()
    pauses = poll_intervals(*rules.pauses)
    own_parts = _assign_parts(rules, rules.site, record)
    writers = {site for site in record.sites if _assign_parts(rules, site, record)}
    while True:
        yield requests.Flush()
        announced = yield requests.Announced()
        unable = {site for site, n in announced.items() if n > number + 1}
        # This comes first, because a site ends as soon as it has stored its parts.
        running_writers = yield from requests.running(writers - unable - {rules.site})

        sites = yield requests.Numbers(SNAPSHOTS)
        site_by_part = yield from holders(rules, number, sites)
        missing = {part for part, site in enumerate(site_by_part) if site == MISSING}
        if not missing:
            return

        if (yield requests.Now()) - began < rules.deadline_seconds:
            for site in running_writers:
                missing -= _assign_parts(rules, site, record)
        if missing:
            # The new snapshot of this site replaces its old one, so it needs the old parts too.
            old_parts = {part for part, site in enumerate(site_by_part) if site == rules.site}
            own_parts |= missing | old_parts
            yield from _store_parts(rules, number, record, own_parts)
        else:
            yield requests.Pause(next(pauses))
