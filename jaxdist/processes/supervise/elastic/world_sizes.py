"""Chooses the world size of an elastic job, and distributes the processes over its launchers."""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import exits, heartbeats, protocol


class SizeLimits(NamedTuple):
    """The limits on the size of an elastic job.

    Attributes:
      least: below this number of processes the job waits for other launchers.
      most: the largest number of processes that the job uses.
      offered: the number of processes that this launcher can run.
      devices: simulated CPU devices per process.
    """

    least: int
    most: int
    offered: int
    devices: int

    def options(self) -> str:
        """The options in which all launchers of a job must agree."""
        devices = f" --devices-per-process {self.devices}" if self.devices > 1 else ""
        return f"--min {self.least} --max {self.most}{devices}"


def size_of(
    least: int | None, most: int | None, processes: int | None, devices_per_process: int | None
) -> SizeLimits:
    """Checks the numbers of an elastic job, and completes those that were not given.

    Raises:
      Refused: a number is out of range, or contradicts another one.

    >>> size_of(2, 4, None, None)
    SizeLimits(least=2, most=4, offered=4, devices=1)
    >>> size_of(1, None, 3, None)
    SizeLimits(least=1, most=3, offered=3, devices=1)
    """
    given = {"min": least, "max": most, "processes": processes}
    given["devices-per-process"] = devices_per_process
    for name, value in given.items():
        if value is not None and value < 1:
            raise Refused(f"--{name} {value}: expected a positive integer; write --{name} 2")
    least = least or 1
    most = most or processes or max(least, 2)
    if least > most:
        raise Refused(f"--min {least} is more than --max {most}: write --min {most}")
    if processes and processes > most:
        raise Refused(f"--processes {processes} is more than --max {most}: write --max {processes}")
    return SizeLimits(least, most, processes or most, devices_per_process or 1)


class Layout(NamedTuple):
    """The facts that decide which numbers of processes can hold the workers of a run.

    Attributes:
      workers: number of workers.
      devices_per_worker: the devices over which one worker is spread.
      devices_per_process: the devices of each process.
      spreads_examples: 1 if the examples of a worker are spread over the devices that are left, else 0.
    """

    workers: int
    devices_per_worker: int
    devices_per_process: int
    spreads_examples: int = 0


def report(layout: Layout) -> None:
    """Reports the layout of a run to `jaxdist launch`; does nothing without it."""
    if exits.supervised():
        text = " ".join(map(str, layout))
        with contextlib.suppress(OSError):
            Path(os.environ[protocol.ERRORS_FOLDER], protocol.LAYOUT).write_text(text)


def reported(errors: Path) -> Layout | None:
    """The layout that the last attempt has reported; None if it did not get that far."""
    numbers = heartbeats.text_of(errors / protocol.LAYOUT, heartbeats.STATUS_BYTES).split()
    if len(numbers) != len(Layout._fields) or not all(map(str.isdecimal, numbers)):
        return None
    layout = Layout(*map(int, numbers))
    return layout if all(layout[:3]) else None


def fits(processes: int, layout: Layout | None) -> bool:
    """Whether every process gets a worker when the workers are spread evenly over the devices in use.

    >>> [n for n in range(1, 9) if fits(n, Layout(12, 1, 1))]
    [1, 2, 3, 4, 6]
    >>> [n for n in range(1, 9) if fits(n, Layout(4, 2, 4))]
    [1, 2]
    >>> [n for n in range(1, 9) if fits(n, Layout(2, 2, 1, spreads_examples=1))]
    [2, 4, 6, 8]
    """
    if layout is None:
        return True
    devices = processes * layout.devices_per_process
    if layout.spreads_examples and devices % layout.devices_per_worker == 0:
        return True
    most = devices // layout.devices_per_worker
    used = max((n for n in range(1, most + 1) if layout.workers % n == 0), default=0)
    return used * layout.devices_per_worker > devices - layout.devices_per_process


def largest_fit(offered: int, *, least: int, most: int, layout: Layout | None) -> int:
    """The largest number of processes with which a job can run; 0 if it cannot run.

    Args:
      offered: the number of processes that all launchers offer together.
      least: the smallest number for which the job runs.
      most: the largest number that it uses.
      layout: the layout of the run. None means that it is unknown, so any number may do.

    >>> largest_fit(5, least=2, most=8, layout=Layout(12, 1, 1)), largest_fit(1, least=2, most=8, layout=None)
    (4, 0)
    """
    numbers = range(min(offered, most), least - 1, -1)
    return next((n for n in numbers if fits(n, layout)), 0)


def assign_ranks(processes: int, offers: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """The first process and the number of processes of each launcher, in the order of the offers.

    >>> assign_ranks(3, {"a": 2, "b": 0, "c": 2, "d": 1})
    {'a': (0, 2), 'c': (2, 1)}
    """
    ranks, first = {}, 0
    for name, offered in offers.items():
        if count := min(offered, processes - first):
            ranks[name] = first, count
            first += count
    return ranks


def worth_restarting(
    *, starting: float, trained: float, remaining: float | None, processes: int, larger: int
) -> bool:
    """Whether to interrupt a job for a larger number of processes.

    The interruption takes as long as the last start, and then the same steps take less time. How long the
    additional processes will stay is unknown. So the job waits until it has trained for as long as it would
    need to win that time back. As in the ski rental problem, it then loses at most twice the optimum,
    whatever happens.

    Args:
      starting: the seconds that the last start took.
      trained: the seconds since the first step.
      remaining: the seconds to the last step, at the present speed. None means unknown.
      processes: the present number of processes.
      larger: the number after the interruption.

    >>> [worth_restarting(starting=3, trained=t, remaining=None, processes=3, larger=4) for t in (11, 12)]
    [False, True]
    >>> worth_restarting(starting=3, trained=60, remaining=11, processes=3, larger=4)
    False
    """
    repaid = starting * larger / (larger - processes)
    return trained >= repaid and (remaining is None or remaining > repaid)
