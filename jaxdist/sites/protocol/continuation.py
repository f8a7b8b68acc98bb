"""Begins a training that continues another, with an opening record and a snapshot in the new folder.

The opening record stands for all rounds of the earlier training. From then on the protocol is the usual one.
"""

from jaxdist.sites.protocol import polling, requests, snapshots
from jaxdist.sites.protocol.config import Position, ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.records import Round, Totals
from jaxdist.sites.protocol.requests import ROUNDS, SNAPSHOTS, Procedure
from jaxdist.type_aliases import Log


def open_training(
    config: ProtocolConfig, position: Position, step: int, log: Log
) -> Procedure[None]:
    """Publishes the outer state that a site has brought along, or waits until another site has done so."""
    if position.is_lost:
        yield from _await_snapshot(config, log)
    elif position.taken == config.opening_round:
        yield from _publish(config, position, step)


def _publish(config: ProtocolConfig, position: Position, step: int) -> Procedure[None]:
    number = config.opening_round
    if not (yield requests.Numbers(ROUNDS)):
        opening = Round(
            sorted(config.first_sites()),
            version=position.version,
            step=config.first_step,
            by=config.site,
            totals=[Totals()] * config.sites,
            last_step=config.steps,
            is_opening=True,
        )
        yield requests.Create(ROUNDS, number, opening)

    # Only the site that has created the record uploads the state, also after a kill.
    newest, record = yield from polling.read_newest_round()
    if newest == number and record.by == config.site and not (yield from _has_snapshot(config)):
        parts = [*range(config.snapshot_parts)]
        has_schedules = step == config.first_step
        yield requests.StoreSnapshot(number, position.version, parts, has_schedules=has_schedules)
        yield requests.Flush()


def _await_snapshot(config: ProtocolConfig, log: Log) -> Procedure[None]:
    """A site that asked for a snapshot now would be left out of the first round."""
    began = yield requests.Now()
    for attempt, seconds in enumerate(poll_intervals(*config.pauses)):
        newest = max((yield requests.Numbers(ROUNDS)), default=0)
        is_overdue = (yield requests.Now()) - began > config.deadline_seconds
        if newest > config.opening_round or (newest and is_overdue):
            return
        if (yield from _has_snapshot(config)):
            return
        if not attempt:
            log(f"waiting until another site has stored the model of step {config.first_step:,}")
        yield from requests.pause(seconds)


def _has_snapshot(config: ProtocolConfig) -> Procedure[bool]:
    sites = yield requests.Numbers(SNAPSHOTS)
    holders = yield from snapshots.find_holders(config, config.opening_round, sites)
    return snapshots.MISSING not in holders
