"""Measures the speed of a process, and its shares of time outside collectives, to find stragglers.

All processes of a synchronous run take the same time per step, so step times do not reveal the slow process.
The time that each process spends outside collectives does.
"""

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from jaxdist.utils import compat, linux

# Means over shorter windows are too noisy.
MEAN_SECONDS, MEAN_STEPS = 2.0, 5
# The threads on which XLA computes for CPU devices. They sleep during collectives, and if XLA uses an
# accelerator.
XLA_THREADS = "tf_XLAEigen"


@dataclass
class Rates:
    """Steps per second of a process, and the shares of its time by activity.

    Attributes:
      begun: start time, in seconds of a monotonic clock.
      rate: steps per second over the last seconds. Between two reports, as during a compiled call of several
        steps, the rate is capped at the last report's new steps divided by the time since that report.
      shares: by activity, its share of the time over the last steps.

    Example:
      >>> rates = Rates(begun=10.0)
      >>> rates.update(11.0, 4, {"held": 0.5}), rates.update(14.0, 8, {"held": 1.0})
      (False, True)
      >>> rates.rate, rates.shares
      (2.0, {'held': 0.25})
      >>> rates.update(17.0, 8, {}), rates.rate, rates.update(22.0, 8, {}), rates.rate
      (True, 2.0, True, 1.0)
    """

    begun: float
    rate: float = 0.0
    shares: dict[str, float] = field(default_factory=dict)
    # The time, the step and the number of new steps of the last report.
    _rated: tuple[float, int, int] = (0.0, 0, 0)
    _shared: tuple[float, int, Mapping[str, float]] = (0.0, 0, {})

    def __post_init__(self) -> None:
        self._rated, self._shared = (self.begun, 0, 0), (self.begun, 0, {})

    def update(self, instant: float, step: int, seconds: Mapping[str, float]) -> bool:
        """Updates the means if enough time has passed; returns whether it did.

        Args:
          instant: the current time.
          step: number of steps taken.
          seconds: by activity, the total time since the start.
        """
        since, before, gained = self._rated
        if (lasted := instant - since) < MEAN_SECONDS:
            return False
        if step > before:
            self.rate, self._rated = (step - before) / lasted, (instant, step, step - before)
        elif gained:
            self.rate = min(self.rate, gained / lasted)
        else:  # Before the first step, since compilation must not count toward the rate.
            self._rated = instant, step, 0
        since, before, already = self._shared
        if step - before >= MEAN_STEPS:
            lasted = instant - since
            self.shares = {
                name: (value - already.get(name, 0.0)) / lasted for name, value in seconds.items()
            }
            self._shared = instant, step, dict(seconds)
        return True


def xla_clock() -> Callable[[], float]:
    """Returns `clock()`, the CPU seconds that all threads of XLA have computed so far."""
    if not linux.IS_LINUX:  # The names of threads are in /proc.
        return lambda: 0.0
    process, computes = psutil.Process(), dict[int, bool]()

    def clock() -> float:
        total = 0.0
        for thread in process.threads():
            if thread.id not in computes:
                try:
                    name = Path(f"/proc/self/task/{thread.id}/comm").read_text()
                except OSError:  # the thread has ended
                    continue
                computes[thread.id] = name.startswith(XLA_THREADS)
            if computes[thread.id]:
                total += thread.user_time + thread.system_time
        return total

    return clock


def in_host_callback() -> bool:
    """Whether a compiled program is running a host callback, such as `jax.pure_callback`."""
    return any(map(_calls_host, sys._current_frames().values()))


def _calls_host(frame: Any) -> bool:
    while frame is not None:
        if frame.f_code.co_name == compat.HOST_CALLBACK:
            return True
        frame = frame.f_back
    return False
