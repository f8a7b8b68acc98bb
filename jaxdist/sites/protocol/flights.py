"""The meetings that run in the background, one after the other, while a site takes `delay` local steps."""

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from jaxdist.sites.protocol import recovery, requests
from jaxdist.sites.protocol.meeting import Meeting, NeedsDevices
from jaxdist.sites.protocol.records import Metadata, Round
from jaxdist.sites.protocol.requests import Interrupted, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals
from jaxdist.type_aliases import Log

TOLERATED = 0.05  # A site that waits for more than this fraction of its time says what would help.
SPARE = 1.1  # The suggested delay is this much longer than the measured one.


@dataclass
class Flight:
    """A round in the background.

    Attributes:
      launched: when its message was encoded.
      began: when the previous flight had ended too.
      ended: when all that the outer step needs was in memory.
      waited_seconds: for how long the training stood still.
      result: the meeting and the record; None if it has not got so far.
      error: why the site has to end; empty if it need not.
    """

    launched: float
    began: float = 0.0
    ended: float = 0.0
    waited_seconds: float = 0.0
    result: tuple[Meeting, Round] | None = None
    error: str = ""


class Flights:
    """Launches and lands the flights of a site.

    Attributes:
      settled: the newest round after which the training is known to continue.
    """

    def __init__(self, rules: Rules, log: Log) -> None:
        self.settled = 0
        self._rules, self._log = rules, log
        self._flying: dict[int, Flight] = {}
        self._paces: deque[float] = deque(maxlen=9)
        self._landed: deque[Flight] = deque(maxlen=2 * max(rules.fragments, 2))
        self._count, self._has_advised = 0, False

    def note_pace(self, step_seconds: float) -> None:
        """Notes how long the newest local steps took."""
        self._paces.append(step_seconds)

    def due(self, taken: int, step: int) -> list[int]:
        """The rounds to launch now."""
        rules, numbers = self._rules, []
        last = rules.rounds_until(min(step + rules.delay, rules.steps)) if rules.delay else 0
        for number in range(max([taken, *self._flying]) + 1, last + 1):
            start, end = rules.applied_at(number - 1), rules.applied_at(number)
            may_end = end == rules.steps or any(start // n < end // n for n in rules.evaluate_every)
            if may_end and rules.has_statistics:
                break  # The final model needs the statistics of its own step.
            numbers.append(number)
        return numbers

    def are_flying(self) -> bool:
        """Whether a round has been launched and has not landed."""
        return bool(self._flying)

    def has_sketch(self, number: int) -> bool:
        """Were two sites to publish sketches before either has seen the other's, both would give way."""
        rules = self._rules
        return number % max(rules.delay // rules.period + 3, rules.fragments) == 0

    def launch(self, number: int, stamp: Metadata, sketch: Sequence[Any]) -> Procedure[None]:
        """Starts a round whose message has been encoded; `sketch` is the `earlier_sketch` of its record."""
        flight = self._flying[number] = Flight((yield requests.Now()))
        before = self._flying.get(number - 1)
        yield requests.Launch(number, self._fly(number, flight, before, stamp, sketch))

    def land(self, number: int) -> Procedure[Flight | None]:
        """Waits for a round; None means that the site has to attend it now."""
        if (flight := self._flying.get(number)) is None:
            return None
        began = yield requests.Now()
        while not (yield requests.Await(number, self._rules.pauses[1])):
            yield from requests.pause(0.0)
        yield requests.Await(number, None)
        flight.waited_seconds = (yield requests.Now()) - began
        if flight.error:
            raise Interrupted(flight.error)
        if flight.result is None:
            return (yield from self.cancel())
        del self._flying[number]
        self._count += 1
        if self._count > self._rules.fragments:  # The first period compiles.
            self._landed.append(flight)
            self._advise()
        return flight

    def cancel(self) -> Procedure[None]:
        """Gives up all rounds in the background."""
        if self._flying:
            yield requests.Cancel()
            self._flying.clear()

    def _fly(
        self,
        number: int,
        flight: Flight,
        before: Flight | None,
        stamp: Metadata,
        sketch: Sequence[Any],
    ) -> Procedure[None]:
        rules, pauses = self._rules, poll_intervals(*self._rules.pauses)
        try:
            yield from requests.pause(0.0)
            if before is not None:
                if before.result is None or not self._is_usable(record := before.result[1]):
                    return
                while record.evaluators and self.settled < number - 1:
                    yield from requests.pause(next(pauses))
                stamp = stamp._replace(version=record.version)
            flight.began = yield requests.Now()
            meeting = Meeting(rules, number, stamp, self._log, True)
            meeting.earlier_sketch = sketch
            record = yield from meeting.attend(flight.launched + rules.delay * self._pace() / 2)
            if self._is_usable(record):
                yield from recovery.fetch_round(rules, number, record)
            flight.result, flight.ended = (meeting, record), (yield requests.Now())
        except (Interrupted, NeedsDevices) as error:
            flight.error = str(error)

    def _is_usable(self, record: Round) -> bool:
        return (
            self._rules.site in record.sites if self._rules.is_lockstep else bool(record.deliveries)
        )

    def _pace(self) -> float:
        return statistics.median_low([*self._paces] or [0.0])

    def _advise(self) -> None:
        """Says once which delay would be enough, if the site has waited in two periods in a row."""
        rules, landed, pace = self._rules, [*self._landed], max(self._pace(), 1e-9)
        if self._has_advised or len(landed) != self._landed.maxlen:
            return
        halves = landed[: len(landed) // 2], landed[len(landed) // 2 :]
        waited = min(statistics.fmean(x.waited_seconds for x in half) for half in halves)
        if (share := waited / (waited + rules.period * pace)) <= TOLERATED:
            return
        self._has_advised, period = True, rules.period * rules.fragments
        busy = min(statistics.fmean(x.ended - x.began for x in half) for half in halves) / pace
        # On a link that cannot keep up, a flight queues for as long as the delay allows.
        longest = (
            min(
                max(x.ended - (x.began if busy > rules.period else x.launched) for x in half)
                for half in halves
            )
            / pace
        )
        delay = max(math.ceil(SPARE * longest), rules.delay + 1)
        remedy = f"delay={delay} would be enough"
        if busy > rules.period or delay >= period:
            spacing = max(math.ceil(SPARE * busy), delay // rules.fragments + 1)
            remedy = f"that needs more compression, or period={spacing * rules.fragments} with delay={delay}"
            remedy += " and steps that this period divides" * bool(
                rules.steps % (spacing * rules.fragments)
            )
        self._log(
            f"this site waits for {share:.0%} of its time, because an exchange takes as long as "
            f"{longest:.1f} of its steps: {remedy}, unless another site takes slower steps"
        )
