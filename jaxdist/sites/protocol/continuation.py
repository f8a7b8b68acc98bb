"""Begins a training that continues another, with an opening record and a snapshot in the new folder.

The opening record stands for all rounds of the earlier training. From then on the protocol is the usual one.
"""

from jaxdist.sites.protocol import polling, requests, snapshots
from jaxdist.sites.protocol.records import Round, Totals
from jaxdist.sites.protocol.requests import ROUNDS, SNAPSHOTS, Procedure
from jaxdist.sites.protocol.rules import Position, Rules, poll_intervals
from jaxdist.type_aliases import Log


def open_training(rules: Rules, position: Position, step: int, log: Log) -> Procedure[None]:
    """Publishes the outer state that a site has brought along, or waits until another site has done so."""
    if position.is_lost:
        yield from _await_snapshot(rules, log)
    elif position.taken == rules.opening_round:
        yield from _publish(rules, position, step)


def _publish(rules: Rules, position: Position, step: int) -> Procedure[None]:
    number = rules.opening_round
    if not (yield requests.Numbers(ROUNDS)):
        opening = Round(
            sorted(rules.first_sites()),
            version=position.version,
            step=rules.first_step,
            by=rules.site,
            totals=[Totals()] * rules.sites,
            last_step=rules.steps,
            is_opening=True,
        )
        yield requests.Create(ROUNDS, number, opening)

    # Only the site that has created the record uploads the state, also after a kill.
    newest, record = yield from polling.read_newest_round()
    if newest == number and record.by == rules.site and not (yield from _has_snapshot(rules)):
        parts = [*range(rules.snapshot_parts)]
        has_schedules = step == rules.first_step
        yield requests.StoreSnapshot(number, position.version, parts, has_schedules=has_schedules)
        yield requests.Flush()


def _await_snapshot(rules: Rules, log: Log) -> Procedure[None]:
    """A site that asked for a snapshot now would be left out of the first round."""
    began = yield requests.Now()
    for attempt, seconds in enumerate(poll_intervals(*rules.pauses)):
        newest = max((yield requests.Numbers(ROUNDS)), default=0)
        is_overdue = (yield requests.Now()) - began > rules.deadline_seconds
        if newest > rules.opening_round or (newest and is_overdue):
            return
        if (yield from _has_snapshot(rules)):
            return
        if not attempt:
            log(f"waiting until another site has stored the model of step {rules.first_step:,}")
        yield from requests.pause(seconds)


def _has_snapshot(rules: Rules) -> Procedure[bool]:
    sites = yield requests.Numbers(SNAPSHOTS)
    holders = yield from snapshots.holders(rules, rules.opening_round, sites)
    return snapshots.MISSING not in holders
