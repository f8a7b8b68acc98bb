"""The rounds that run in the background, one after the other, while a site takes `delay` local steps."""

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from jaxdist.sites.protocol import recovery, requests
from jaxdist.sites.protocol.config import ProtocolConfig, poll_intervals
from jaxdist.sites.protocol.open_round import NeedsDevices, OpenRound
from jaxdist.sites.protocol.records import Header, Round
from jaxdist.sites.protocol.requests import Interrupted, Procedure
from jaxdist.type_aliases import Log

TOLERATED_WAITING = (
    0.05  # A site that waits for more than this fraction of its time says what would help.
)
DELAY_MARGIN = 1.1  # A suggested delay or step is this much longer than the measured need.
# The restart of another site slows one period, and its compiling the next.
MEASURED_PERIODS = 3
AWAIT_SECONDS = 1.0  # A site that waits for an exchange looks for a request to stop this often.


@dataclass
class PendingExchange:
    """A round in the background.

    Attributes:
      launched: when its message was encoded.
      began: when the previous exchange had ended too.
      ended: when all that the outer step needs was in memory.
      waited_seconds: for how long the training stood still.
      result: this site's side of the round, and the record; None if it has not got so far.
      error: why the site has to end; None if it need not.
    """

    launched: float
    began: float = 0.0
    ended: float = 0.0
    waited_seconds: float = 0.0
    result: tuple[OpenRound, Round] | None = None
    error: Interrupted | None = None


class PendingExchanges:
    """Launches the background exchanges of a site, and waits for them.

    Attributes:
      settled: the newest round after which the training is known to continue.
    """

    def __init__(self, config: ProtocolConfig, log: Log) -> None:
        self.settled = 0
        self._config = config
        self._log = log
        self._pending: dict[int, PendingExchange] = {}
        self._step_seconds: deque[float] = deque(maxlen=9)
        self._finished: deque[PendingExchange] = deque(
            maxlen=MEASURED_PERIODS * max(config.fragments, 2)
        )
        self._finished_count = 0
        self._has_advised = False

    def note_pace(self, step_seconds: float) -> None:
        """Notes how long the newest local steps took."""
        self._step_seconds.append(step_seconds)

    def list_due_rounds(self, taken: int, step: int) -> list[int]:
        """The rounds to launch now."""
        config = self._config
        if not config.delay:
            return []

        first = max([taken, *self._pending]) + 1
        last = config.rounds_until(min(step + config.delay, config.steps))
        numbers = []
        for number in range(first, last + 1):
            start = config.applied_at(number - 1)
            end = config.applied_at(number)
            may_end = end == config.steps or any(
                start // n < end // n for n in config.evaluate_every
            )
            if may_end and config.has_statistics:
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
        config = self._config
        return number % max(config.delay // config.period + 3, config.fragments) == 0

    def launch(self, number: int, header: Header, sketch: Sequence[Any]) -> Procedure[None]:
        """Starts a round whose message has been encoded; `sketch` is the `earlier_sketch` of its record."""
        exchange = PendingExchange(launched=(yield requests.Now()))
        self._pending[number] = exchange
        previous = self._pending.get(number - 1)
        yield requests.Launch(
            number, self._run_in_background(number, exchange, previous, header, sketch)
        )

    def wait_for(self, number: int) -> Procedure[PendingExchange | None]:
        """Waits for a round; None means that the site has to run it now, in the foreground."""
        exchange = self._pending.get(number)
        if exchange is None:
            return None

        began = yield requests.Now()
        while not (yield requests.Await(number, min(self._config.pauses[1], AWAIT_SECONDS))):
            yield from requests.pause(0.0)
        yield requests.Await(number, None)
        exchange.waited_seconds = (yield requests.Now()) - began
        if exchange.error:
            raise exchange.error
        if exchange.result is None:
            yield from self.cancel()
            return None

        del self._pending[number]
        self._finished_count += 1
        if self._finished_count > self._config.fragments:  # The first period compiles.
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
        exchange: PendingExchange,
        previous: PendingExchange | None,
        header: Header,
        sketch: Sequence[Any],
    ) -> Procedure[None]:
        config = self._config
        try:
            yield from requests.pause(0.0)
            if previous is not None:
                version = yield from self._await_version(number - 1, previous)
                if version is None:
                    return
                header = header._replace(version=version)

            exchange.began = yield requests.Now()
            open_round = OpenRound(config, number, header, self._log, True)
            open_round.earlier_sketch = sketch
            record = yield from open_round.run(
                due=exchange.launched + config.delay * self._estimate_step_seconds() / 2
            )
            if self._is_usable(record):
                yield from recovery.fetch_round(config, number, record)
            exchange.ended = yield requests.Now()
            exchange.result = (open_round, record)
        except (Interrupted, NeedsDevices) as error:
            if isinstance(error, Interrupted) and str(error):
                exchange.error = error

    def _await_version(self, number: int, exchange: PendingExchange) -> Procedure[str | None]:
        """The version after a round, once the training is known to continue; None if the round failed."""
        if exchange.result is None:
            return None
        _, record = exchange.result
        if not self._is_usable(record):
            return None

        pauses = poll_intervals(*self._config.pauses)
        while record.evaluators and self.settled < number:
            yield from requests.pause(next(pauses))
        return record.version

    def _is_usable(self, record: Round) -> bool:
        if self._config.is_lockstep:
            return self._config.site in record.sites
        return bool(record.deliveries)

    def _estimate_step_seconds(self) -> float:
        return statistics.median_low(self._step_seconds) if self._step_seconds else 0.0

    def _advise(self) -> None:
        """Says once what would hide the exchange, if the site has waited in three periods in a row."""
        if self._has_advised or len(self._finished) != self._finished.maxlen:
            return
        period = self._config.period
        step_seconds = max(self._estimate_step_seconds(), 1e-9)
        waited = _summarize_best_period(
            statistics.fmean, [x.waited_seconds for x in self._finished]
        )
        waiting_share = waited / (waited + period * step_seconds)
        if waiting_share <= TOLERATED_WAITING:
            return

        durations = [x.ended - x.began for x in self._finished]
        busy_steps = _summarize_best_period(statistics.fmean, durations) / step_seconds
        # The queue counts only on a link that keeps up. Otherwise it grows as long as the delay allows.
        if busy_steps <= period:
            durations = [x.ended - x.launched for x in self._finished]
        longest_steps = _summarize_best_period(max, durations) / step_seconds

        self._has_advised = True
        step_factor = _compute_step_factor(self._config, busy_steps, longest_steps)
        longer_delay = suggest_delay(self._config, busy_steps, longest_steps)
        self._log(
            f"this site waits for {waiting_share:.0%} of its time in its recent rounds, because an exchange "
            f"takes as long as {longest_steps:.1f} of its steps. Unless another site takes slower steps, "
            f"raise the batch of all sites until a step takes {step_factor:,} times as long, so that the "
            f"delay hides the exchange. With the present batch, {longer_delay}. If the loss matters more "
            "than the time, lower the delay instead, and let the sites wait."
        )


def _summarize_best_period(
    summarize: Callable[[list[float]], float], seconds: list[float]
) -> float:
    """Summarizes the timings of each measured period, and returns the smallest summary."""
    rounds = len(seconds) // MEASURED_PERIODS
    periods = [seconds[start : start + rounds] for start in range(0, len(seconds), rounds)]
    return min(map(summarize, periods))


def _compute_step_factor(config: ProtocolConfig, busy_steps: float, longest_steps: float) -> float:
    """How many times as long a step must take for the present delay and period to hide these exchanges."""
    factor = max(longest_steps / config.delay, busy_steps / config.period, 1.0)
    return math.ceil(10 * DELAY_MARGIN * factor) / 10


def suggest_delay(config: ProtocolConfig, busy_steps: float, longest_steps: float) -> str:
    """The delay, and if need be the period, that hides exchanges of this mean and this largest length."""
    delay = max(math.ceil(DELAY_MARGIN * longest_steps), config.delay + 1)
    if busy_steps <= config.period and delay < config.period * config.fragments:
        return f"delay={delay} would be enough"

    spacing = max(math.ceil(DELAY_MARGIN * busy_steps), delay // config.fragments + 1)
    shortest = spacing * config.fragments
    longest = min(2 * shortest, config.steps)
    candidates = range(shortest, longest + 1, config.fragments)
    period = next((x for x in candidates if config.steps % x == 0), shortest)
    fix = f"all sites would need smaller messages, or at least period={period} with delay={delay}"
    if config.steps % period:
        fix += " and steps that this period divides"
    return f"{fix}, which can raise the loss"
