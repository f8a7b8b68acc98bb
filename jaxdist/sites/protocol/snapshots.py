"""Which site stores which part of a snapshot, and which snapshots are complete."""

import math
from collections.abc import Callable, Sequence

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.config import ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.records import Header, Round
from jaxdist.sites.protocol.requests import SNAPSHOTS, Procedure

MISSING = -1  # This stands in for the site of a part that nobody has stored.


def choose_interval(config: ProtocolConfig, snapshot_bytes: int, period_bytes: int) -> int:
    """The first multiple of `config.snapshots` rounds whose messages are as large as a snapshot.

    Args:
      period_bytes: the size of one site's messages for all fragments.

    >>> config = ProtocolConfig(0, sites=2, period=1, steps=1000, snapshots=8)
    >>> choose_interval(config, 141, 141), choose_interval(config, 141, 1)
    (8, 72)
    """
    periods = config.snapshots / config.fragments
    message_bytes = periods * len(config.first_sites()) * max(period_bytes, 1)
    return config.snapshots * max(math.ceil(snapshot_bytes / message_bytes), 1)


def list_stored(newest: int) -> Procedure[list[tuple[int, list[int]]]]:
    """The rounds up to one for which sites have stored something, with these sites, newest first."""
    sites = yield requests.Numbers(SNAPSHOTS)
    listings = yield [requests.Numbers(SNAPSHOTS, site) for site in sites]
    by_round: dict[int, list[int]] = {}
    for site, numbers in zip(sites, listings, strict=True):
        for number in numbers:
            if number <= newest:
                by_round.setdefault(number, []).append(site)
    return sorted(by_round.items(), reverse=True)


def find_holders(
    config: ProtocolConfig,
    number: int,
    sites: Sequence[int],
    fits: Callable[[str], bool] = lambda version: True,
) -> Procedure[list[int]]:
    """A site or `MISSING` for each part of a snapshot, or one site that has it whole."""
    site_by_part = [MISSING] * max(config.snapshot_parts, 1)
    headers = yield [requests.Read(SNAPSHOTS, number, site) for site in sites]
    for site, header in zip(sites, headers, strict=True):
        if isinstance(header, Header) and fits(header.version):
            if not header.parts:
                return [site]
            for part in header.parts:
                site_by_part[part] = site
    return site_by_part


def _assign_parts(config: ProtocolConfig, site: int, record: Round) -> set[int]:
    if not config.snapshot_parts:  # The site that has decided the round stores the only part.
        return {0} if site == record.by else set()
    if site not in record.sites:
        return set()
    return set(range(record.sites.index(site), config.snapshot_parts, len(record.sites)))


def _store_parts(
    config: ProtocolConfig, number: int, record: Round, parts: set[int]
) -> Procedure[None]:
    yield requests.StoreSnapshot(
        number, record.version, sorted(parts) if config.snapshot_parts else []
    )


def store_if_due(config: ProtocolConfig, number: int, record: Round) -> Procedure[None]:
    """Stores this site's share of the outer state after a round."""
    is_due = bool(record.absent) or number % config.snapshots == 0
    if (is_due and config.topology is None) or config.is_last(number, record):
        parts = _assign_parts(config, config.site, record)
        if parts:
            yield from _store_parts(config, number, record, parts)


def complete(config: ProtocolConfig, number: int, record: Round) -> Procedure[None]:
    """Returns when the final model is stored. This site adds the parts that no other one is storing."""
    began = yield requests.Now()
    pauses = poll_intervals(*config.pauses)
    own_parts = _assign_parts(config, config.site, record)
    writers = {site for site in record.sites if _assign_parts(config, site, record)}
    while True:
        yield requests.Flush()
        announced = yield requests.Announced()
        unable = {site for site, n in announced.items() if n > number + 1}
        # This comes first, because a site ends as soon as it has stored its parts.
        running_writers = yield from requests.filter_running(writers - unable - {config.site})

        sites = yield requests.Numbers(SNAPSHOTS)
        site_by_part = yield from find_holders(config, number, sites)
        missing = {part for part, site in enumerate(site_by_part) if site == MISSING}
        if not missing:
            return

        if (yield requests.Now()) - began < config.deadline_seconds:
            for site in running_writers:
                missing -= _assign_parts(config, site, record)
        if missing:
            # The new snapshot of this site replaces its old one, so it needs the old parts too.
            old_parts = {part for part, site in enumerate(site_by_part) if site == config.site}
            own_parts |= missing | old_parts
            yield from _store_parts(config, number, record, own_parts)
        else:
            yield from requests.pause(next(pauses))
