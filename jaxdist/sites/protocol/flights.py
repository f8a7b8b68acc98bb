"""The rounds that run in the background, one after the other, while a site takes `delay` local steps."""

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from jaxdist.sites.protocol import recovery, requests
from jaxdist.sites.protocol.meeting import Meeting, NeedsDevices
from jaxdist.sites.protocol.records import Metadata, Round
from jaxdist.sites.protocol.requests import Interrupted, Procedure
from jaxdist.sites.protocol.rules import Rules, poll_intervals
from jaxdist.type_aliases import Log

TOLERATED_WAITING = (
    0.05  # A site that waits for more than this fraction of its time says what would help.
)
DELAY_MARGIN = 1.1  # The suggested delay is this much longer than the measured one.


@dataclass
class Flight:
    """A round in the background.

    Attributes:
      launched: when its message was encoded.
      began: when the previous exchange had ended too.
      ended: when all that the outer step needs was in memory.
      waited_seconds: for how long the training stood still.
      result: this site's side of the round, and the record; None if it has not got so far.
      error: why the site has to end; empty if it need not.
    """

    launched: float
    began: float = 0.0
    ended: float = 0.0
    waited_seconds: float = 0.0
    result: tuple[Meeting, Round] | None = None
    error: str = ""


class Flights:
    """Launches the background exchanges of a site, and waits for them.

    Attributes:
      settled: the newest round after which the training is known to continue.
    """

    def __init__(self, rules: Rules, log: Log) -> None:
        self.settled = 0
        self._rules = rules
        self._log = log
        self._pending: dict[int, Flight] = {}
        self._step_seconds: deque[float] = deque(maxlen=9)
        self._finished: deque[Flight] = deque(maxlen=2 * max(rules.fragments, 2))
        self._finished_count = 0
        self._has_advised = False

    def note_pace(self, step_seconds: float) -> None:
        """Notes how long the newest local steps took."""
        self._step_seconds.append(step_seconds)

    def list_due_rounds(self, taken: int, step: int) -> list[int]:
        """The rounds to launch now."""
        rules = self._rules
        if not rules.delay:
            return []

        first = max([taken, *self._pending]) + 1
        last = rules.rounds_until(min(step + rules.delay, rules.steps))
        numbers = []
        for number in range(first, last + 1):
            start = rules.applied_at(number - 1)
            end = rules.applied_at(number)
            may_end = end == rules.steps or any(start // n < end // n for n in rules.evaluate_every)
            if may_end and rules.has_statistics:
                break  # The final model needs the statistics of its own step.
            numbers.append(number)
        return numbers

    def has_pending(self) -> bool:
        """Whether a round has been launched and has not been waited for."""
        return bool(self._pending)

    def has_sketch(self, number: int) -> bool:
        """Whether the record of a round carries a sketch.

        Only some do: if two sites published sketches before either saw the other's, both would give way.
        """
        rules = self._rules
        return number % max(rules.delay // rules.period + 3, rules.fragments) == 0

    def launch(self, number: int, stamp: Metadata, sketch: Sequence[Any]) -> Procedure[None]:
        """Starts a round whose message has been encoded; `sketch` is the `earlier_sketch` of its record."""
        exchange = Flight(launched=(yield requests.Now()))
        self._pending[number] = exchange
        previous = self._pending.get(number - 1)
        yield requests.Launch(
            number, self._run_in_background(number, exchange, previous, stamp, sketch)
        )

    def wait_for(self, number: int) -> Procedure[Flight | None]:
        """Waits for a round; None means that the site has to run it now, in the foreground."""
        exchange = self._pending.get(number)
        if exchange is None:
            return None

        began = yield requests.Now()
        while not (yield requests.Await(number, self._rules.pauses[1])):
            yield from requests.pause(0.0)
        yield requests.Await(number, None)
        exchange.waited_seconds = (yield requests.Now()) - began
        if exchange.error:
            raise Interrupted(exchange.error)
        if exchange.result is None:
            yield from self.cancel()
            return None

        del self._pending[number]
        self._finished_count += 1
        if self._finished_count > self._rules.fragments:  # The first period compiles.
            self._finished.append(exchange)
            self._advise()
        return exchange

    def cancel(self) -> Procedure[None]:
        """Gives up all rounds in the background."""
        if self._pending:
            yield requests.Cancel()
            self._pending.clear()

    def _run_in_background(
        self,
        number: int,
        exchange: Flight,
        previous: Flight | None,
        stamp: Metadata,
        sketch: Sequence[Any],
    ) -> Procedure[None]:
        rules = self._rules
        try:
            yield from requests.pause(0.0)
            if previous is not None:
                version = yield from self._await_version(number - 1, previous)
                if version is None:
                    return
                stamp = stamp._replace(version=version)

            exchange.began = yield requests.Now()
            meeting = Meeting(rules, number, stamp, self._log, True)
            meeting.earlier_sketch = sketch
            record = yield from meeting.run(
                due=exchange.launched + rules.delay * self._estimate_step_seconds() / 2
            )
            if self._is_usable(record):
                yield from recovery.fetch_round(rules, number, record)
            exchange.ended = yield requests.Now()
            exchange.result = (meeting, record)
        except (Interrupted, NeedsDevices) as error:
            exchange.error = str(error)

    def _await_version(self, number: int, exchange: Flight) -> Procedure[str | None]:
        """The version after a round, once the training is known to continue; None if the round failed."""
        if exchange.result is None:
            return None
        _, record = exchange.result
        if not self._is_usable(record):
            return None

        pauses = poll_intervals(*self._rules.pauses)
        while record.evaluators and self.settled < number:
            yield from requests.pause(next(pauses))
        return record.version

    def _is_usable(self, record: Round) -> bool:
        if self._rules.is_lockstep:
            return self._rules.site in record.sites
        return bool(record.deliveries)

    def _estimate_step_seconds(self) -> float:
        return statistics.median_low(self._step_seconds) if self._step_seconds else 0.0

    def _advise(self) -> None:
        """Says once which delay would be enough, if the site has waited in two periods in a row."""
        if self._has_advised or len(self._finished) != self._finished.maxlen:
            return
        period = self._rules.period
        step_seconds = max(self._estimate_step_seconds(), 1e-9)
        waited = _summarize_better_half(
            statistics.fmean, [x.waited_seconds for x in self._finished]
        )
        waiting_share = waited / (waited + period * step_seconds)
        if waiting_share <= TOLERATED_WAITING:
            return

        durations = [x.ended - x.began for x in self._finished]
        busy_steps = _summarize_better_half(statistics.fmean, durations) / step_seconds
        # The queue counts only on a link that keeps up. Otherwise it grows as long as the delay allows.
        if busy_steps <= period:
            durations = [x.ended - x.launched for x in self._finished]
        longest_steps = _summarize_better_half(max, durations) / step_seconds

        self._has_advised = True
        fix = _suggest_delay(self._rules, busy_steps, longest_steps)
        self._log(
            f"this site waits for {waiting_share:.0%} of its time, because an exchange takes as long as "
            f"{longest_steps:.1f} of its steps: {fix}, unless another site takes slower steps"
        )


def _summarize_better_half(
    summarize: Callable[[list[float]], float], seconds: list[float]
) -> float:
    """The smaller summary of the two halves of some timings, so that one slow period does not count."""
    middle = len(seconds) // 2
    return min(summarize(seconds[:middle]), summarize(seconds[middle:]))


def _suggest_delay(rules: Rules, busy_steps: float, longest_steps: float) -> str:
    delay = max(math.ceil(DELAY_MARGIN * longest_steps), rules.delay + 1)
    if busy_steps <= rules.period and delay < rules.period * rules.fragments:
        return f"delay={delay} would be enough"

    spacing = max(math.ceil(DELAY_MARGIN * busy_steps), delay // rules.fragments + 1)
    period = spacing * rules.fragments
    fix = f"that needs more compression, or period={period} with delay={delay}"
    if rules.steps % period:
        fix += " and steps that this period divides"
    return fix
