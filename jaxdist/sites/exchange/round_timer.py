"""Ends a timed round at the same step in all processes of a site; see `Joint.round_seconds`."""

import statistics
import time
from collections import deque
from collections.abc import Callable

# The clock is checked at least this often in a round, because a machine may slow down.
CHECKS_PER_ROUND = 10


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
        on_first_process: Callable[[Callable[[], int]], int],
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._seconds = seconds
        self._on_first_process = on_first_process
        self._clock = clock
        self._paces: deque[float] = deque(maxlen=5)  # The seconds per step between recent checks.
        self.begin(0, seconds)

    def begin(self, step: int, seconds: float) -> None:
        """Starts the local steps of a round, which may take so many seconds."""
        now = self._clock()
        self._ends_at = now + seconds
        self._step = step
        self._checked_at = now
        self._checked_step = step
        self._next_check_step = step + 1

    def is_over(self, step: int) -> bool:
        """Whether the round ends after the call that was just dispatched."""
        call_steps = step - self._step
        self._step = step
        if step < self._next_check_step:
            return False
        steps = self._on_first_process(lambda: self._count_steps_to_next_check(step, call_steps))
        self._next_check_step = step + steps
        return not steps

    def _count_steps_to_next_check(self, step: int, call_steps: int) -> int:
        """The steps until the next check of the clock; 0 if another call would end too late."""
        now = self._clock()
        steps_since_check = step - self._checked_step
        self._paces.append((now - self._checked_at) / steps_since_check)
        self._checked_at = now
        self._checked_step = step

        # The mean would be misled by a compilation or an evaluation in between.
        pace = statistics.median_low(self._paces)
        seconds_left = self._ends_at - now
        if seconds_left <= 1.5 * call_steps * pace:  # The newest call is still running.
            return 0

        seconds = min(seconds_left / 2, self._seconds / CHECKS_PER_ROUND)
        steps = int(seconds / max(pace, 1e-9))
        # The first calls return at once, so that steps may seem to take no time.
        return max(min(steps, 2 * steps_since_check), 1)
