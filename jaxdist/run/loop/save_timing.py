"""Decides on the checkpoints that the clock asks for, alike in all processes."""

import math
import time
from collections.abc import Callable, Sequence

import jax

from jaxdist.processes import coordinator

SAVE_SECONDS = 600.0
CHECK_SECONDS = 60.0  # Several processes compare the time about this often.
# A spot VM is gone 30 s after its signal, and a save needs most of that.
LONG_EVALUATION_SECONDS = 10.0


class SaveTiming:
    """Follows the time since the last checkpoint, and the durations of the evaluations.

    The clock of the first process decides. It also names the step of the next decision, so that the steps in
    between wait for no message.
    """

    def __init__(self, step: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._saved_at = clock()
        self._checked_at = self._saved_at
        self._checked_step = step
        self._next_check = step + 1
        self._evaluation_seconds: dict[tuple[str, ...], float] = {}

    def note_save(self) -> None:
        """Starts the interval again."""
        self._saved_at = self._clock()

    def is_overdue(self, step: int) -> bool:
        """Whether `SAVE_SECONDS` have passed without a checkpoint. All processes call this together."""
        now = self._clock()
        seconds_left = self._saved_at + SAVE_SECONDS - now
        if jax.process_count() == 1:
            return seconds_left <= 0
        if step < self._next_check:
            return False

        steps = step - self._checked_step
        steps_per_second = steps / max(now - self._checked_at, 1e-6)
        seconds = min(seconds_left, CHECK_SECONDS) if seconds_left > 0 else CHECK_SECONDS
        # The interval at most doubles, because the host dispatches the first steps faster than they run.
        interval = min(math.ceil(seconds * steps_per_second), 2 * steps)
        decision = [seconds_left <= 0, step + interval]
        is_overdue, self._next_check = coordinator.broadcast_json("save timing", decision)
        self._checked_at = now
        self._checked_step = step
        return is_overdue

    def note_evaluations(self, names: Sequence[str], seconds: float) -> None:
        """Remembers how long some evaluations have taken together."""
        self._evaluation_seconds[tuple(names)] = seconds

    def are_long(self, names: Sequence[str]) -> bool:
        """Whether a checkpoint should begin before these evaluations. All processes call this."""
        # A single process can break off an evaluation that turns out to be long, and several cannot.
        unknown = 0.0 if jax.process_count() == 1 else math.inf
        seconds = self._evaluation_seconds.get(tuple(names), unknown) if names else 0.0
        return coordinator.broadcast_json("long evaluation", seconds > LONG_EVALUATION_SECONDS)
