"""Removes what no site needs any more. A site removes only its own files, and the records of old rounds."""

from jaxdist.joint.protocol import gossip, requests
from jaxdist.joint.protocol.records import Metadata, Round
from jaxdist.joint.protocol.requests import MESSAGES, ROUNDS, SNAPSHOTS, Procedure
from jaxdist.joint.protocol.rules import Position, Rules


def stored_snapshots(newest: int) -> Procedure[list[tuple[int, int]]]:
    """The snapshots of the rounds up to one, valid or not, as (round, site) and newest first."""
    sites = yield requests.Numbers(SNAPSHOTS)
    stored = zip(sites, (yield [requests.Numbers(SNAPSHOTS, x) for x in sites]), strict=True)
    return sorted(((n, site) for site, numbers in stored for n in numbers if n <= newest))[::-1]


def _newest_snapshots(number: int) -> Procedure[list[int]]:
    """The rounds of the two newest valid snapshots up to a round; 0 stands for a missing one."""
    valid: list[int] = []
    for n, site in (yield from stored_snapshots(number)):
        if len(valid) < 2 and isinstance((yield requests.Read(SNAPSHOTS, n, site)), Metadata):
            valid.append(n)
    return [*valid, 0, 0][:2]


def after_round(rules: Rules, number: int, record: Round) -> Procedure[None]:
    """Keeps what a killed site needs to repeat its steps, and one that dropped out to replay a snapshot."""
    oldest = number - 1  # With gossip, a returning site needs only the newest messages.
    if rules.topology is None:
        oldest, spare = yield from _newest_snapshots(number)
        yield requests.Remove(SNAPSHOTS, spare, rules.site)
    if rules.is_lockstep:
        readers = sorted({*gossip.readers(rules)} & {*record.sites})
        stamps = yield [requests.Read(MESSAGES, number, site) for site in readers]
        oldest = min([oldest, *(x.saved if isinstance(x, Metadata) else 0 for x in stamps)])
        first = oldest
    else:  # A message may have counted in a later round than its own, or may still count.
        oldest = min(oldest, number - 1)
        then = yield requests.Read(ROUNDS, oldest)
        first = then.counted[rules.site] if then and then.counted else 0
    # Sites that do not read these messages may have older checkpoints, and a record is small.
    yield requests.Remove(ROUNDS, oldest - rules.snapshots)
    yield requests.Remove(MESSAGES, first, rules.site)


def after_training(rules: Rules, position: Position) -> Procedure[None]:
    """Leaves the final model for sites that come later, and the last round for `jaxdist status`."""
    last = position.taken
    yield requests.Flush()
    if (yield from _newest_snapshots(last))[0] < last:
        yield requests.StoreSnapshot(last, position.version)
        yield requests.Flush()
    sent = min([last, *(yield requests.Numbers(MESSAGES, rules.site))[-1:]])
    is_valid = isinstance((yield requests.Read(MESSAGES, sent, rules.site)), Metadata)
    yield requests.Remove(MESSAGES, sent if is_valid else last, rules.site)
    yield requests.Remove(SNAPSHOTS, last, rules.site)
    yield requests.Remove(ROUNDS, last)
