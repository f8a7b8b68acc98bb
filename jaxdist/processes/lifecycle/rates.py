"""Measures the speed of a process, and its shares of time outside collectives, to find stragglers.

All processes of a synchronous run take the same time per step, so step times do not reveal the slow process.
The time that each process spends outside collectives does.
"""

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import psutil

from jaxdist.utils import compat, linux

# Means over shorter windows are too noisy.
MEAN_SECONDS = 2.0
MEAN_STEPS = 5
# The threads on which XLA computes for CPU devices. They sleep during collectives, and if XLA uses an
# accelerator.
XLA_THREADS = "tf_XLAEigen"


@dataclass
class Rates:
    """Steps per second of a process, and the shares of its time by activity.

    Attributes:
      start_time: start time, in seconds of a monotonic clock.
      rate: steps per second over the last seconds. Between two reports, as during a compiled call of several
        steps, the rate is capped at the last report's new steps divided by the time since that report.
      shares: by activity, its share of the time over the last steps.

    Example:
      >>> rates = Rates(start_time=10.0)
      >>> rates.update(11.0, 4, {"held": 0.5}), rates.update(14.0, 8, {"held": 1.0})
      (False, True)
      >>> rates.rate, rates.shares
      (2.0, {'held': 0.25})
      >>> rates.update(17.0, 8, {}), rates.rate, rates.update(22.0, 8, {}), rates.rate
      (True, 2.0, True, 1.0)
    """

    start_time: float
    rate: float = 0.0
    shares: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        # The rate and the shares have separate windows, because the shares need several steps.
        self._rate_start_time = self.start_time
        self._rate_start_step = 0
        self._last_new_steps = 0
        self._shares_start_time = self.start_time
        self._shares_start_step = 0
        self._shares_start_seconds: dict[str, float] = {}

    def update(self, now: float, step: int, seconds: Mapping[str, float]) -> bool:
        """Updates the means if enough time has passed; returns whether it did.

        Args:
          now: the current time.
          step: number of steps taken.
          seconds: by activity, the total time since the start.
        """
        if now - self._rate_start_time < MEAN_SECONDS:
            return False
        self._update_rate(now, step)
        if step - self._shares_start_step >= MEAN_STEPS:
            self._update_shares(now, step, seconds)
        return True

    def _update_rate(self, now: float, step: int) -> None:
        window_seconds = now - self._rate_start_time
        new_steps = step - self._rate_start_step
        if new_steps > 0:
            self.rate = new_steps / window_seconds
            self._last_new_steps = new_steps
        elif self._last_new_steps:
            self.rate = min(self.rate, self._last_new_steps / window_seconds)
            return

        # The window also moves before the first step, since compilation must not count toward the rate.
        self._rate_start_time = now
        self._rate_start_step = step

    def _update_shares(self, now: float, step: int, seconds: Mapping[str, float]) -> None:
        window_seconds = now - self._shares_start_time
        self.shares = {
            activity: (total - self._shares_start_seconds.get(activity, 0.0)) / window_seconds
            for activity, total in seconds.items()
        }
        self._shares_start_time = now
        self._shares_start_step = step
        self._shares_start_seconds = dict(seconds)


class XlaClock:
    """Measures the CPU time of XLA's threads in this process."""

    def __init__(self) -> None:
        # The names of threads are in /proc, which only Linux has.
        self._process = psutil.Process() if linux.IS_LINUX else None
        self._thread_names: dict[int, str] = {}

    def read_seconds(self) -> float:
        """Returns the CPU seconds that all threads of XLA have computed so far."""
        if self._process is None:
            return 0.0

        total = 0.0
        for thread in self._process.threads():
            if thread.id not in self._thread_names:
                try:
                    name = Path(f"/proc/self/task/{thread.id}/comm").read_text()
                except OSError:  # The thread has ended.
                    continue
                self._thread_names[thread.id] = name
            if self._thread_names[thread.id].startswith(XLA_THREADS):
                total += thread.user_time + thread.system_time
        return total


def in_host_callback() -> bool:
    """Whether a compiled program is running a host callback, such as `jax.pure_callback`."""
    return any(map(_calls_host, sys._current_frames().values()))


def _calls_host(frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_code.co_name == compat.HOST_CALLBACK:
            return True
        frame = frame.f_back
    return False
