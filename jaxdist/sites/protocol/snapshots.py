"""Which site stores which part of a snapshot, and which snapshots are complete."""

import math
from collections.abc import Callable, Sequence

from jaxdist.sites.protocol import requests
from jaxdist.sites.protocol.records import Metadata, Round
from jaxdist.sites.protocol.requests import SNAPSHOTS, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals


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
    sites, by_round = (yield requests.Numbers(SNAPSHOTS)), dict[int, list[int]]()
    for site, numbers in zip(
        sites, (yield [requests.Numbers(SNAPSHOTS, x) for x in sites]), strict=True
    ):
        for number in numbers:
            by_round.setdefault(number, []).append(site)
    return sorted((x for x in by_round.items() if x[0] <= newest), reverse=True)


def holders(
    rules: Rules,
    number: int,
    sites: Sequence[int],
    fits: Callable[[str], bool] = lambda version: True,
) -> Procedure[list[int]]:
    """A site for each part of a snapshot, or one that has it whole; -1 stands for a missing part."""
    result = [-1] * max(rules.snapshot_parts, 1)
    stamps = yield [requests.Read(SNAPSHOTS, number, site) for site in sites]
    for site, stamp in zip(sites, stamps, strict=True):
        if isinstance(stamp, Metadata) and fits(stamp.version):
            if not stamp.parts:
                return [site]
            for part in stamp.parts:
                result[part] = site
    return result


def _parts_of(rules: Rules, site: int, record: Round) -> set[int]:
    if not rules.snapshot_parts:  # The site that has decided the round stores the only part.
        return {0} if site == record.by else set()
    sites = record.sites
    return {*range(sites.index(site), rules.snapshot_parts, len(sites))} if site in sites else set()


def store_if_due(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Stores this site's share of the outer state after a round."""
    is_due = record.absent or number % rules.snapshots == 0
    if (is_due and rules.topology is None) or rules.is_last(number, record):
        parts = _parts_of(rules, rules.site, record)
        if parts:
            yield requests.StoreSnapshot(
                number, record.version, sorted(parts) if rules.snapshot_parts else []
            )


def complete(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Returns when the final model is stored. This site adds the parts that no other one is storing."""
    began, pauses = (yield requests.Now()), poll_intervals(*rules.pauses)
    mine = _parts_of(rules, rules.site, record)
    while True:
        yield requests.Flush()
        unable = {site for site, n in (yield requests.Announced()).items() if n > number + 1}
        # This comes first, because a site ends as soon as it has stored its parts.
        storing = {site for site in record.sites if _parts_of(rules, site, record)}
        others = yield from requests.running(storing - unable - {rules.site})
        sites = yield from holders(rules, number, (yield requests.Numbers(SNAPSHOTS)))
        if not (missing := {part for part, site in enumerate(sites) if site < 0}):
            return
        if (yield requests.Now()) - began < rules.deadline_seconds:
            missing = missing.difference(*(_parts_of(rules, site, record) for site in others))
        if missing:
            mine |= missing | {part for part, site in enumerate(sites) if site == rules.site}
            yield requests.StoreSnapshot(
                number, record.version, sorted(mine) if rules.snapshot_parts else []
            )
        else:
            yield requests.Pause(next(pauses))
