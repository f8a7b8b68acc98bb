"""Removes what no site needs any more: a site's own files, and what all share of old rounds."""

from jaxdist.sites.protocol import gossip, requests, snapshots
from jaxdist.sites.protocol.records import Metadata, Round
from jaxdist.sites.protocol.requests import MESSAGES, ROUNDS, SLICES, SNAPSHOTS, Procedure
from jaxdist.sites.protocol.rules import Position, Rules


def _find_newest_snapshots(rules: Rules, number: int) -> Procedure[list[int]]:
    """The rounds of the two newest complete snapshots up to a round; 0 stands for a missing one."""
    complete: list[int] = []
    for candidate, sites in (yield from snapshots.stored(number)):
        holders = yield from snapshots.holders(rules, candidate, sites)
        if snapshots.MISSING not in holders:
            complete.append(candidate)
        if len(complete) == 2:
            break
    return [*complete, 0, 0][:2]


def after_round(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Keeps what a killed site needs to repeat its steps, and one that dropped out to replay a snapshot."""
    oldest = number - 1  # With gossip, a returning site needs only the newest messages.
    if rules.topology is None:
        oldest, spare = yield from _find_newest_snapshots(rules, number)
        yield requests.Remove(SNAPSHOTS, spare, rules.site)

    if rules.is_lockstep:
        readers = sorted({*gossip.readers(rules)} & {*record.sites})
        stamps = yield [requests.Read(MESSAGES, number, site) for site in readers]
        resume_rounds = [stamp.saved if isinstance(stamp, Metadata) else 0 for stamp in stamps]
        oldest = min([oldest, *resume_rounds])
        oldest_message = oldest
    else:  # A message may have counted in a later round than its own, or may still count.
        oldest = min(oldest, number - 1)
        records = yield [requests.Read(ROUNDS, oldest - k) for k in range(rules.fragments)]
        oldest_message = min(x.counted[rules.site] if x and x.counted else 0 for x in records)

    # Sites that do not read these messages may have older checkpoints, and a record is small.
    yield requests.Remove(ROUNDS, oldest - rules.snapshots)
    yield requests.Remove(MESSAGES, oldest_message, rules.site)
    if rules.slices and record.by == rules.site:
        yield requests.Remove(SLICES, oldest)


def after_training(rules: Rules, position: Position, record: Round) -> Procedure[None]:
    """Leaves the final model for sites that come later, and the last round for `jaxdist status`."""
    last = position.taken
    yield from snapshots.complete(rules, last, record._replace(version=position.version))

    sent_rounds = yield requests.Numbers(MESSAGES, rules.site)
    last_sent = min(last, max(sent_rounds, default=last))
    stamp = yield requests.Read(MESSAGES, last_sent, rules.site)
    oldest_message = last_sent if isinstance(stamp, Metadata) else last
    yield requests.Remove(MESSAGES, oldest_message, rules.site)

    yield requests.Remove(SNAPSHOTS, last, rules.site)
    yield requests.Remove(ROUNDS, last)
    if rules.slices:
        yield requests.Remove(SLICES, last)
