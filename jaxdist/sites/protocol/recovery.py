"""Lets a site that dropped out, or has another model, catch up with the step and the model of the others.

It loads a snapshot, or starts from its own outer state, and replays the rounds since then.
"""

from collections.abc import Mapping
from functools import partial

from jaxdist.errors import Refused
from jaxdist.sites.protocol import gossip, requests, restart, snapshots
from jaxdist.sites.protocol.config import Position, ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.records import Header, MessageId, Round, distance, names_match
from jaxdist.sites.protocol.requests import (
    AWAY,
    AWAY_WITHOUT_SNAPSHOT,
    MESSAGES,
    ROUNDS,
    Procedure,
    Summed,
)
from jaxdist.type_aliases import Log
from jaxdist.utils.result_warnings import WarningMessage

# After waiting this long for a snapshot, a site tries the damaged files again, and says what else helps.
RETRY_SECONDS = 120.0
# Rounding errors add up slowly. A larger `distance` means that a site computes something else.
DRIFT = 100.0


def read_chain(first: int = 0) -> Procedure[dict[int, Round]]:
    """The recent rounds, back to `first` at most, as long as each starts where the one before ended."""
    records: dict[int, Round] = {}
    while not records:
        numbers = [n for n in (yield requests.Numbers(ROUNDS)) if n >= first]
        if not numbers:
            break
        stored = yield [requests.Read(ROUNDS, number) for number in numbers]
        for number, record in zip(numbers[::-1], stored[::-1], strict=True):
            if record is None or (records and not can_replay_from(records, number, record.version)):
                break
            records[number] = record
    return records


def can_replay_from(records: Mapping[int, Round], number: int, version: str) -> bool:
    """Whether a chain can be replayed from the outer parameters of this round and version."""
    if number + 1 in records:
        return names_match(records[number + 1].before, version)
    return number in records and names_match(records[number].version, version)


def check_length(config: ProtocolConfig, number: int, record: Round) -> None:
    """Raises an error if the others have passed the last step of this site."""
    if config.step_after(number, record) > config.steps:
        raise Refused(
            f"another site has extended the training in {config.folder} beyond the {config.steps:,} steps of "
            "this one: start it again with the steps of the others"
        )


def fetch_round(config: ProtocolConfig, number: int, record: Round) -> Procedure[Summed]:
    """Reads what is not in memory yet of the slices or the messages of a round."""
    if record.is_void:
        return Summed()
    if record.attempt:
        parts = list(range(config.slices))
        return (yield requests.FetchSlices(number, record.attempt, record.version, parts))
    return (yield requests.Fetch(number, gossip.select_updates(config, number, record)))


def sum_round(
    config: ProtocolConfig, number: int, record: Round, *, is_replay: bool = False
) -> Procedure[Summed]:
    """Sums the messages of a decided round, and checks that they are those that have counted."""
    if record.is_void:
        return Summed()
    if record.attempt:
        fetched = yield from fetch_round(config, number, record)
        if fetched.fault:
            return fetched
        updates = []
    else:
        updates = gossip.select_updates(config, number, record)
    summed: Summed = yield requests.Sum(
        number, updates, config.step_after(number, record), is_replay
    )

    # In lockstep a site can repeat its steps, and so write the same message again.
    may_repeat = config.is_lockstep and distance(summed.sketch, record.sketch) <= 1
    for update, header in zip(updates, summed.headers, strict=False):
        is_repeated = may_repeat and update.steps in (0, header.steps)
        is_same = is_repeated or names_match(header.token, update.token)
        # Early releases recorded no token, so only the version identifies their messages in lockstep.
        needs_version = not (update.token or record.counted)
        if not is_same or (needs_version and not names_match(header.version, record.before)):
            return Summed(fault=f"site {update.site} has another message for round {update.number}")
    return summed


def list_furthest_messages(record: Round) -> list[MessageId]:
    """The messages that have the schedules of the step after a round."""
    step = max((x.step for x in record.deliveries), default=0)
    return [update.message_id for update in record.deliveries if update.step == step]


class Recovery:
    """One site's way back.

    Args:
      position: where the site is.
      step: the step of its state, which the attribute follows. A site that is ahead keeps it.
      unusable: a round that this site cannot replay, so that it needs a later snapshot; 0 if none.
      is_away: whether the others do not wait for this site.
    """

    def __init__(
        self,
        config: ProtocolConfig,
        position: Position,
        step: int,
        unusable: int,
        log: Log,
        is_away: bool,
    ) -> None:
        self.step = step
        self._config = config
        self._position = position
        self._unusable = unusable
        self._log = log
        self._is_away = is_away

        self._tolerance = 1.0
        # Each entry has a round and a site; None stands for the outer state in this site's memory.
        self._bad_snapshots: set[tuple[int, int | None]] = set()
        self._has_waited = False
        self._asked_after_seconds = 0.0
        self._retries = 0

    def run(self) -> Procedure[tuple[int, Round] | None]:
        """Returns the round that the site has reached, or None if it should repeat its steps instead."""
        config = self._config
        pauses = poll_intervals(*config.pauses)
        began = yield requests.Now()
        while True:
            records = yield from self._read_chain()
            if not records:
                raise Refused(f"{config.folder} has lost its rounds: bring them back, and resume")
            newest = max(records)
            record = records[newest]
            check_length(config, newest, record)

            start = yield from self._choose_start(records)
            if start is None:
                waited = (yield requests.Now()) - began
                yield from self._ask_for_snapshot(newest, record, waited)
                if waited > RETRY_SECONDS * 2**self._retries:
                    yield from self._retry_rejected_files(record)
                yield from requests.pause(next(pauses))
                continue

            first_round, holders = start
            yield from self._announce_return(newest, record)
            if (yield from self._replay(records, first_round, holders)):
                return newest, record
            if not holders and config.repeats_steps and not self._position.is_due:
                return None  # It then writes its own damaged messages again.

    def _announce_return(self, newest: int, record: Round) -> Procedure[None]:
        site = self._config.site
        if self._is_away:
            yield requests.Announce(site, AWAY)
        elif self._has_waited or (self._config.is_lockstep and site not in record.sites):
            yield requests.Announce(site, newest + 1)

    def _ask_for_snapshot(self, newest: int, record: Round, waited: float) -> Procedure[None]:
        site = self._config.site
        patience = min(self._config.deadline_seconds, RETRY_SECONDS)
        if not self._is_away:
            # For a site that is listed as absent, another one is storing a snapshot, unless it was killed.
            if site not in record.absent or waited > patience:
                yield requests.Announce(site, newest + 2)
        elif not self._has_waited or waited > max(2 * self._asked_after_seconds, patience):
            self._asked_after_seconds = waited
            yield requests.Announce(site, AWAY_WITHOUT_SNAPSHOT)

        if not self._has_waited:
            self._has_waited = True
            self._log("waiting until another site has stored its outer state")

    def _retry_rejected_files(self, record: Round) -> Procedure[None]:
        config = self._config
        self._unusable = 0
        self._bad_snapshots = set()
        self._retries += 1
        expects_help = self._retries <= 2 and record.by != config.site
        if not (expects_help and (yield requests.IsRunning(record.by))):
            self._tolerance = (
                DRIFT  # The exact model may be gone with the site that decided the round.
            )

        advice = restart.NEW_TRAINING_ADVICE
        if config.saves_outer:
            advice = f"remove all but joint.json from {config.folder}, and start them again"
        self._log(f"still waiting for an outer state; if all sites wait, stop them, {advice}")

    def _read_chain(self) -> Procedure[dict[int, Round]]:
        """Older rounds, of which there may be hundreds, matter only to a site without a usable model."""
        position = self._position
        if not position.is_lost:
            records = yield from read_chain(position.taken)
            if can_replay_from(records, position.taken, position.version):
                return records
        return (yield from read_chain())

    def _choose_start(
        self, records: Mapping[int, Round]
    ) -> Procedure[tuple[int, list[int]] | None]:
        """The round after which to replay and the sites with its snapshot; None if there is none yet."""
        newest = max(records)
        position = self._position
        is_on_chain = not position.is_lost and can_replay_from(
            records, position.taken, position.version
        )
        own_round = position.taken if is_on_chain else -1
        if self._config.topology is not None and not (
            own_round == newest or records[newest].sketch
        ):
            own_round = newest - 1  # A gossip average does not depend on the previous one.

        for number, sites in (yield from snapshots.list_stored(newest)):
            if number < max(own_round + 1, self._unusable):
                break
            usable = [site for site in sites if (number, site) not in self._bad_snapshots]
            holders = yield from snapshots.find_holders(
                self._config, number, usable, partial(can_replay_from, records, number)
            )
            if snapshots.MISSING not in holders:
                return number, holders

        if self._config.topology is not None:
            own_round = max(own_round, newest - 1)
        is_usable = own_round >= self._unusable and (own_round, None) not in self._bad_snapshots
        return (own_round, []) if is_usable else None

    def _replay(
        self, records: Mapping[int, Round], begin: int, sites: list[int]
    ) -> Procedure[bool]:
        """Catches up, or notes which file to avoid in the next attempt."""
        config = self._config
        newest = max(records)
        summed: Summed = yield requests.Load(begin, sites)
        if summed.fault:
            site = sites[len(summed.headers)]
            self._log(f"the outer state of site {site} is ignored: {summed.fault}")
            self._bad_snapshots.add((begin, site))
            return False

        for number in range(begin + 1, newest + 1):
            summed = yield from sum_round(config, number, records[number], is_replay=True)
            yield requests.Release(number, counts=False)
            if summed.fault:
                cause = ", or was removed while this site was catching up" if self._is_away else ""
                self._log(f"a message cannot be read{cause}: {summed.fault}")
                self._unusable = number
                return False

        record = records[newest]
        if distance(summed.sketch, record.sketch) <= self._tolerance:
            yield from self._adopt(newest, record, is_snapshot_current=begin == newest)
            return True
        self._log(WarningMessage(f"site {config.site} gets other parameters than site {record.by}"))
        self._unusable = newest
        self._bad_snapshots |= {(begin, site) for site in sites or [None]}
        return False

    def _adopt(self, number: int, record: Round, *, is_snapshot_current: bool) -> Procedure[None]:
        """The site continues after all steps that it has sent, also before a kill, so none counts twice."""
        site = self._config.site
        step = max(self.step, self._config.step_after(number, record))
        schedules = list_furthest_messages(record)

        uncounted = []
        if self._config.round_seconds:
            sent = yield requests.Numbers(MESSAGES, site)
            uncounted = [n for n in sent if record.counted and record.counted[site] < n <= number]
        for n in uncounted[-2:]:
            header = yield requests.Read(MESSAGES, n, site)
            if isinstance(header, Header) and header.step > step:
                step = header.step
                schedules = [(site, n)]
                is_snapshot_current = False
        yield requests.Adopt(step, schedules, is_snapshot_current)
        self.step = step
