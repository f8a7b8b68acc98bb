"""Ends a timed round at the same step in all processes of a site; see `Joint.round_seconds`."""

import math
import statistics
import time
from collections import deque
from collections.abc import Callable

from jaxdist.joint.rounds import Round

# However long messages take, a site trains for at least this fraction of a round.
LEAST_PART = 0.5
# The clock is checked at least this often in a round, because a machine may slow down.
LOOKS = 10
# The last round is planned this many times longer than the fastest site needs, so that no further round
# follows.
SPARE = 1.25


class RoundStart:
    """Bounds the start time of the current round on this site's own clock.

    A round begins when the previous one is decided. A site knows only an earliest and a latest time for that.
    It sends its update one round's length after the earliest, and waits for the others until one round's
    length after the latest. So a site that was late arrives early once, sees the next decision, and is in
    sync again.

    Attributes:
      earliest: the earliest time at which the round can have begun; -inf if it is unknown.
      due: when the round ends at the latest.
    """

    def __init__(self, seconds: float) -> None:
        self.earliest, self.due = -math.inf, 0.0
        self._seconds, self._was_seen = seconds, False

    def note(self, now: float, *, after: float = -math.inf) -> None:
        """Notes that a round is decided now, and was still undecided at the moment `after`."""
        is_seen = after > -math.inf
        if (
            not is_seen and self._was_seen
        ):  # A round that did not wait for this site took its whole time.
            after = min(self.earliest + self._seconds, now)
        self.earliest, self.due, self._was_seen = after, now + self._seconds, is_seen


def part_of_round(chosen: Round, steps: int) -> float:
    """The fraction of the next round that the fastest site needs to reach the last step, at most 1."""
    pace = max((x.steps for x in chosen.delivered()), default=0)
    return min(SPARE * (steps - chosen.step) / pace, 1.0) if pace else 1.0


class RoundTimer:
    """Decides after each call of the step whether the round is over.

    Each decision costs the processes a message, so they also agree on the step at which to check the clock
    next.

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
        self._paces: deque[float] = deque(maxlen=5)  # The seconds per step between recent checks.
        self.begin(0, spent=0.0)

    def begin(self, step: int, *, spent: float, part: float = 1.0) -> None:
        """Starts a round, or a fraction of one, of which `spent` seconds are not available for training."""
        now, seconds = self._clock(), part * self._seconds
        self._ends = now + max(seconds - spent, LEAST_PART * seconds)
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
