"""Lets a site that dropped out, or has another model, catch up with the step and the model of the others.

It loads a snapshot, or starts from its own outer state, and replays the rounds since then.
"""

from collections.abc import Mapping
from functools import partial

from jaxdist.errors import Refused
from jaxdist.sites.protocol import gossip, requests, restart, snapshots
from jaxdist.sites.protocol.records import MessageId, Metadata, Round, distance, names_match
from jaxdist.sites.protocol.requests import (
    AWAY,
    AWAY_WITHOUT_SNAPSHOT,
    MESSAGES,
    ROUNDS,
    Procedure,
    Summed,
)
from jaxdist.sites.protocol.rules import Position, Rules, poll_intervals
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# After waiting this long for a snapshot, a site tries the damaged files again, and says what else helps.
RETRY_SECONDS = 120.0
# Rounding errors add up slowly. A larger `distance` means that a site computes something else.
DRIFT = 100.0


def chain(first: int = 0) -> Procedure[dict[int, Round]]:
    """The recent rounds, back to `first` at most, as long as each starts where the one before ended."""
    records: dict[int, Round] = {}
    while not records and (numbers := [n for n in (yield requests.Numbers(ROUNDS)) if n >= first]):
        stored = yield [requests.Read(ROUNDS, number) for number in numbers]
        for number, record in zip(numbers[::-1], stored[::-1], strict=True):
            if record is None or (records and not leads_on(records, number, record.version)):
                break
            records[number] = record
    return records


def leads_on(records: Mapping[int, Round], number: int, version: str) -> bool:
    """Whether a chain can be replayed from the outer parameters of this round and version."""
    later, same = records.get(number + 1), records.get(number)
    known = later.before if later else same and same.version
    return known is not None and names_match(known, version)


def check_length(rules: Rules, number: int, record: Round) -> None:
    """Raises an error if the others have passed the last step of this site."""
    if rules.step_after(number, record) > rules.steps:
        raise Refused(
            f"another site has extended the training in {rules.folder} beyond the {rules.steps:,} steps of "
            "this one: start it again with the steps of the others"
        )


def fetch_round(rules: Rules, number: int, record: Round) -> Procedure[Summed]:
    """Reads what is not in memory yet of the slices or the messages of a round."""
    if record.is_void:
        return Summed()
    if record.attempt:
        return (
            yield requests.FetchSlices(
                number, record.attempt, record.version, [*range(rules.slices)]
            )
        )
    return (yield requests.Fetch(number, gossip.updates_for(rules, number, record)))


def sum_round(
    rules: Rules, number: int, record: Round, *, is_replay: bool = False
) -> Procedure[Summed]:
    """Sums the messages of a decided round, and checks that they are those that have counted."""
    if record.is_void:
        return Summed()
    if record.attempt and (fetched := (yield from fetch_round(rules, number, record))).fault:
        return fetched
    updates = [] if record.attempt else gossip.updates_for(rules, number, record)
    summed: Summed = yield requests.Sum(
        number, updates, rules.step_after(number, record), is_replay
    )
    # In lockstep a site can repeat its steps, and so write the same message again.
    may_repeat = rules.is_lockstep and distance(summed.sketch, record.sketch) <= 1
    for update, stamp in zip(updates, summed.stamps, strict=False):
        is_same = (may_repeat and update.steps in (0, stamp.steps)) or names_match(
            stamp.token, update.token
        )
        if not is_same or not (
            update.token or record.counted or names_match(stamp.version, record.before)
        ):
            return Summed(fault=f"site {update.site} has another message for round {update.number}")
    return summed


def furthest(record: Round) -> list[MessageId]:
    """The messages that have the schedules of the step after a round."""
    step = max((x.step for x in record.deliveries), default=0)
    return [(x.site, x.number) for x in record.deliveries if x.step == step]


class Recovery:
    """One site's way back.

    Args:
      position: where the site is.
      step: the step of its state, which the attribute follows. A site that is ahead keeps it.
      unusable: a round that this site cannot replay, so that it needs a later snapshot; 0 if none.
      is_away: whether the others do not wait for this site.
    """

    def __init__(
        self, rules: Rules, position: Position, step: int, unusable: int, log: Log, is_away: bool
    ) -> None:
        self._is_away = is_away
        self._rules, self._position, self.step, self._log = rules, position, step, log
        self._unusable, self._tolerance = unusable, 1.0
        self._bad_snapshots: set[tuple[int, int | None]] = set()

    def run(self) -> Procedure[tuple[int, Round] | None]:
        """Returns the round that the site has reached, or None if it should repeat its steps instead."""
        rules, pauses, began = (
            self._rules,
            poll_intervals(*self._rules.pauses),
            (yield requests.Now()),
        )
        has_waited, retries, asked_at = False, 0, 0.0
        while True:
            if not (records := (yield from self._read_chain())):
                raise Refused(f"{rules.folder} has lost its rounds: bring them back, and resume")
            newest = max(records)
            check_length(rules, newest, record := records[newest])
            if start := (yield from self._start(records)):
                if self._is_away:
                    yield requests.Announce(rules.site, AWAY)
                elif has_waited or (rules.is_lockstep and rules.site not in record.sites):
                    yield requests.Announce(rules.site, newest + 1)
                if (yield from self._replay(records, *start)):
                    return newest, record
                if not start[1] and rules.repeats_steps and not self._position.is_due:
                    return None  # It then writes its own damaged messages again.
                continue
            waited = (yield requests.Now()) - began
            # For a site that is listed as absent, another one is storing a snapshot, unless it was killed.
            patience = min(rules.deadline_seconds, RETRY_SECONDS)
            if not self._is_away:
                if rules.site not in record.absent or waited > patience:
                    yield requests.Announce(rules.site, newest + 2)
            elif not has_waited or waited > max(2 * asked_at, patience):
                asked_at = waited
                yield requests.Announce(rules.site, AWAY_WITHOUT_SNAPSHOT)
            if not has_waited:
                has_waited = True
                self._log("waiting until another site has stored its outer state")
            if waited > RETRY_SECONDS * 2**retries:
                self._unusable, self._bad_snapshots, retries = 0, set(), retries + 1
                if (
                    retries > 2
                    or record.by == rules.site
                    or not (yield requests.IsRunning(record.by))
                ):
                    self._tolerance = DRIFT  # The exact model may be gone with that site.
                advice = restart.NEW_TRAINING_ADVICE
                if rules.saves_outer:
                    advice = f"remove all but joint.json from {rules.folder}, and start them again"
                self._log(
                    f"still waiting for an outer state; if all sites wait, stop them, {advice}"
                )
            yield from requests.pause(next(pauses))

    def _read_chain(self) -> Procedure[dict[int, Round]]:
        """Older rounds, of which there may be hundreds, matter only to a site without a usable model."""
        position = self._position
        if not position.is_lost:
            records = yield from chain(position.taken)
            if leads_on(records, position.taken, position.version):
                return records
        return (yield from chain())

    def _start(self, records: Mapping[int, Round]) -> Procedure[tuple[int, list[int]] | None]:
        """The round after which to replay and the sites with its snapshot; None if there is none yet."""
        newest, position = max(records), self._position
        is_on_chain = not position.is_lost and leads_on(records, position.taken, position.version)
        mine = position.taken if is_on_chain else -1
        if self._rules.topology is not None and not (mine == newest or records[newest].sketch):
            mine = newest - 1  # A gossip average does not depend on the previous one.
        for number, sites in (yield from snapshots.stored(newest)):
            if number < max(mine + 1, self._unusable):
                break
            usable = [site for site in sites if (number, site) not in self._bad_snapshots]
            holders = yield from snapshots.holders(
                self._rules, number, usable, partial(leads_on, records, number)
            )
            if -1 not in holders:
                return number, holders
        if self._rules.topology is not None:
            mine = max(mine, newest - 1)
        is_usable = mine >= self._unusable and (mine, None) not in self._bad_snapshots
        return (mine, []) if is_usable else None

    def _replay(
        self, records: Mapping[int, Round], begin: int, sites: list[int]
    ) -> Procedure[bool]:
        """Catches up, or notes which file to avoid in the next attempt."""
        rules, newest = self._rules, max(records)
        summed: Summed = yield requests.Load(begin, sites)
        if summed.fault:
            site = sites[len(summed.stamps)]
            self._log(f"the outer state of site {site} is ignored: {summed.fault}")
            self._bad_snapshots.add((begin, site))
            return False
        for number in range(begin + 1, newest + 1):
            summed = yield from sum_round(rules, number, records[number], is_replay=True)
            yield requests.Release(number, counts=False)
            if summed.fault:
                cause = ", or was removed while this site was catching up" * self._is_away
                self._log(f"a message cannot be read{cause}: {summed.fault}")
                self._unusable = number
                return False
        record = records[newest]
        if distance(summed.sketch, record.sketch) <= self._tolerance:
            yield from self._adopt(newest, record, is_snapshot_current=begin == newest)
            return True
        self._log(WarningMessage(f"site {rules.site} gets other parameters than site {record.by}"))
        self._unusable = newest
        self._bad_snapshots |= {(begin, site) for site in sites or [None]}
        return False

    def _adopt(self, number: int, record: Round, *, is_snapshot_current: bool) -> Procedure[None]:
        """The site continues after all steps that it has sent, also before a kill, so none counts twice."""
        site, step = self._rules.site, max(self.step, self._rules.step_after(number, record))
        schedules = furthest(record)
        sent = (yield requests.Numbers(MESSAGES, site)) if self._rules.round_seconds else []
        for n in [n for n in sent if record.counted and record.counted[site] < n <= number][-2:]:
            stamp = yield requests.Read(MESSAGES, n, site)
            if isinstance(stamp, Metadata) and stamp.step > step:
                step, schedules = stamp.step, [(site, n)]
                is_snapshot_current = False
        yield requests.Adopt(step, schedules, is_snapshot_current)
        self.step = step
