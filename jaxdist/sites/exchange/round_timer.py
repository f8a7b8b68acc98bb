"""Ends a timed round at the same step in all processes of a site; see `Joint.round_seconds`."""

import statistics
import time
from collections import deque
from collections.abc import Callable

# The clock is checked at least this often in a round, because a machine may slow down.
LOOKS = 10


class RoundTimer:
    """Decides after each call of the step whether the round is over.

    Each decision costs the processes a message, so they also agree on the step at which to check the clock
    next.

    Example:
      >>> now = 0.0
      >>> timer = RoundTimer(10.0, lambda function: function(), clock=lambda: now)
      >>> timer.begin(0, 8.0)
      >>> step = 0
      >>> while not timer.is_over(step := step + 1):
      ...     now += 0.25
      >>> step, now
      (32, 7.75)
    """

    def __init__(
        self,
        seconds: float,
        by_first: Callable[[Callable[[], int]], int],
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._seconds, self._by_first, self._clock = seconds, by_first, clock
        self._paces: deque[float] = deque(maxlen=5)  # The seconds per step between recent checks.
        self.begin(0, seconds)

    def begin(self, step: int, seconds: float) -> None:
        """Starts the local steps of a round, which may take so many seconds."""
        now = self._clock()
        self._ends = now + seconds
        self._looked, self._step, self._next = (now, step), step, step + 1

    def is_over(self, step: int) -> bool:
        """Whether the round ends after the call that was just dispatched."""
        call, self._step = step - self._step, step
        if step < self._next:
            return False
        steps = self._by_first(lambda: self._steps_to_go(step, call))
        self._next = step + steps
        return not steps

    def _steps_to_go(self, step: int, call: int) -> int:
        """The steps until the next check of the clock; 0 if another call would end too late."""
        now, (then, earlier) = self._clock(), self._looked
        self._looked = now, step
        self._paces.append((now - then) / (step - earlier))
        # The mean would be misled by a compilation or an evaluation in between.
        pace, left = statistics.median_low(self._paces), self._ends - now
        if left <= 1.5 * call * pace:  # The newest call is still running.
            return 0
        seconds = min(left / 2, self._seconds / LOOKS)
        # The first calls return at once, so that steps may seem to take no time.
        return max(min(int(seconds / max(pace, 1e-9)), 2 * (step - earlier)), 1)
