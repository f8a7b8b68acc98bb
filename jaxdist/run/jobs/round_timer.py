"""Ends a round after a time, at the same step in all processes of a job; see `Joint.round_seconds`."""

import statistics
import time
from collections import deque
from collections.abc import Callable

# However long messages take, a job trains for this part of a round.
LEAST_PART = 0.5
# The time is looked at so often in a round at least, because a machine may become slow.
LOOKS = 10


class RoundTimer:
    """Says after each call of the step whether the round is over.

    To agree costs several processes a message, so they agree on the step at which to look again.

    Example:
      >>> now = 0.0
      >>> timer = RoundTimer(10.0, lambda function: function(), clock=lambda: now)
      >>> timer.begin(0, spent=2.0)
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
        self._paces: deque[float] = deque(maxlen=5)  # seconds a step, between two looks
        self.begin(0, spent=0.0)

    def begin(self, step: int, *, spent: float) -> None:
        """Begins a round, of which some seconds are not for training."""
        now = self._clock()
        self._ends = now + max(self._seconds - spent, LEAST_PART * self._seconds)
        self._looked, self._step, self._next = (now, step), step, step + 1

    def is_over(self, step: int) -> bool:
        """Whether the round ends with the call that has been started up to this step."""
        call, self._step = step - self._step, step
        if step < self._next:
            return False
        steps = self._by_first(lambda: self._steps_to_go(step, call))
        self._next = step + steps
        return not steps

    def _steps_to_go(self, step: int, call: int) -> int:
        """The steps until the next look; 0 if another call would end too late."""
        now, (then, earlier) = self._clock(), self._looked
        self._looked = now, step
        self._paces.append((now - then) / (step - earlier))
        # Not the mean: a compilation or an evaluation in between says nothing of the next steps.
        pace, left = statistics.median_low(self._paces), self._ends - now
        if left <= 1.5 * call * pace:  # the newest call is still running
            return 0
        seconds = min(left / 2, self._seconds / LOOKS)
        # The first calls return at once, so that steps may seem to take no time.
        return max(min(int(seconds / max(pace, 1e-9)), 2 * (step - earlier)), 1)
