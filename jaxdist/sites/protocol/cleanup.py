"""Removes what no site needs any more: a site's own files, and what all share of old rounds."""

from jaxdist.sites.protocol import gossip, requests, snapshots
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.protocol.records import Header, Round
from jaxdist.sites.protocol.requests import MESSAGES, ROUNDS, SLICES, SNAPSHOTS, Procedure


def _find_newest_snapshots(config: ProtocolConfig, number: int) -> Procedure[list[int]]:
    """The rounds of the two newest complete snapshots up to a round; 0 stands for a missing one."""
    complete: list[int] = []
    for candidate, sites in (yield from snapshots.list_stored(number)):
        holders = yield from snapshots.find_holders(config, candidate, sites)
        if snapshots.MISSING not in holders:
            complete.append(candidate)
        if len(complete) == 2:
            break
    return [*complete, 0, 0][:2]


def prune_after_round(config: ProtocolConfig, number: int, record: Round) -> Procedure[None]:
    """Keeps what a killed site needs to repeat its steps, and one that dropped out to replay a snapshot."""
    oldest = number - 1  # With gossip, a returning site needs only the newest messages.
    if config.topology is None:
        oldest, spare = yield from _find_newest_snapshots(config, number)
        yield requests.Remove(SNAPSHOTS, spare, config.site)

    if config.is_lockstep:
        readers = sorted({*gossip.list_readers(config)} & {*record.sites})
        headers = yield [requests.Read(MESSAGES, number, site) for site in readers]
        resume_rounds = [header.saved if isinstance(header, Header) else 0 for header in headers]
        oldest = min([oldest, *resume_rounds])
        oldest_message = oldest
    else:  # A message may have counted in a later round than its own, or may still count.
        oldest = min(oldest, number - 1)
        records = yield [requests.Read(ROUNDS, oldest - k) for k in range(config.fragments)]
        oldest_message = min(x.counted[config.site] if x and x.counted else 0 for x in records)

    # Sites that do not read these messages may have older checkpoints, and a record is small.
    yield requests.Remove(ROUNDS, oldest - config.snapshots)
    yield requests.Remove(MESSAGES, oldest_message, config.site)
    if config.slices and record.by == config.site:
        yield requests.Remove(SLICES, oldest)


def prune_after_training(
    config: ProtocolConfig, position: Position, record: Round
) -> Procedure[None]:
    """Leaves the final model for sites that come later, and the last round for `jaxdist status`."""
    last = position.taken
    yield from snapshots.complete(config, last, record._replace(version=position.version))

    sent_rounds = yield requests.Numbers(MESSAGES, config.site)
    last_sent = min(last, max(sent_rounds, default=last))
    header = yield requests.Read(MESSAGES, last_sent, config.site)
    oldest_message = last_sent if isinstance(header, Header) else last
    yield requests.Remove(MESSAGES, oldest_message, config.site)

    yield requests.Remove(SNAPSHOTS, last, config.site)
    yield requests.Remove(ROUNDS, last)
    if config.slices:
        yield requests.Remove(SLICES, last)
