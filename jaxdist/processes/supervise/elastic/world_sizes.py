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
      min_processes: below this number of processes the job waits for other launchers.
      max_processes: the largest number of processes that the job uses.
      offered: the number of processes that this launcher can run.
      devices: simulated CPU devices per process.
    """

    min_processes: int
    max_processes: int
    offered: int
    devices: int

    def options(self) -> str:
        """The options in which all launchers of a job must agree."""
        options = f"--min {self.min_processes} --max {self.max_processes}"
        if self.devices > 1:
            options += f" --devices-per-process {self.devices}"
        return options


def make_size_limits(
    min_processes: int | None,
    max_processes: int | None,
    processes: int | None,
    devices_per_process: int | None,
) -> SizeLimits:
    """Checks the numbers of an elastic job, and completes those that were not given.

    Raises:
      Refused: a number is out of range, or contradicts another one.

    >>> make_size_limits(2, 4, None, None)
    SizeLimits(min_processes=2, max_processes=4, offered=4, devices=1)
    >>> make_size_limits(1, None, 3, None)
    SizeLimits(min_processes=1, max_processes=3, offered=3, devices=1)
    """
    options = {
        "min": min_processes,
        "max": max_processes,
        "processes": processes,
        "devices-per-process": devices_per_process,
    }
    for name, value in options.items():
        if value is not None and value < 1:
            raise Refused(f"--{name} {value}: expected a positive integer; write --{name} 2")

    min_processes = min_processes or 1
    max_processes = max_processes or processes or max(min_processes, 2)
    if min_processes > max_processes:
        raise Refused(
            f"--min {min_processes} is more than --max {max_processes}: write --min {max_processes}"
        )
    if processes and processes > max_processes:
        raise Refused(
            f"--processes {processes} is more than --max {max_processes}: write --max {processes}"
        )
    return SizeLimits(
        min_processes, max_processes, processes or max_processes, devices_per_process or 1
    )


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


def report_layout(layout: Layout) -> None:
    """Reports the layout of a run to `jaxdist launch`; does nothing without it."""
    if exits.is_supervised():
        text = " ".join(map(str, layout))
        with contextlib.suppress(OSError):
            Path(os.environ[protocol.ERRORS_FOLDER], protocol.LAYOUT).write_text(text)


def read_layout(errors_folder: Path) -> Layout | None:
    """The layout that the last attempt has reported; None if it did not get that far."""
    numbers = heartbeats.read_text(errors_folder / protocol.LAYOUT, heartbeats.STATUS_BYTES).split()
    if len(numbers) != len(Layout._fields) or not all(map(str.isdecimal, numbers)):
        return None
    layout = Layout(*map(int, numbers))
    if 0 in (layout.workers, layout.devices_per_worker, layout.devices_per_process):
        return None
    return layout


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

    # A group has the devices of one worker, and all groups in use hold equally many workers.
    groups = devices // layout.devices_per_worker
    used_groups = max((n for n in range(1, groups + 1) if layout.workers % n == 0), default=0)
    idle_devices = devices - used_groups * layout.devices_per_worker
    return idle_devices < layout.devices_per_process


def find_largest_size(
    offered: int, *, min_processes: int, max_processes: int, layout: Layout | None
) -> int:
    """The largest number of processes with which a job can run; 0 if it cannot run.

    Args:
      offered: the number of processes that all launchers offer together.
      min_processes: the smallest number for which the job runs.
      max_processes: the largest number that it uses.
      layout: the layout of the run. None means that it is unknown, so any number may do.

    >>> find_largest_size(5, min_processes=2, max_processes=8, layout=Layout(12, 1, 1))
    4
    >>> find_largest_size(1, min_processes=2, max_processes=8, layout=None)
    0
    """
    for size in range(min(offered, max_processes), min_processes - 1, -1):
        if fits(size, layout):
            return size
    return 0


def assign_ranks(processes: int, offers: Mapping[str, int]) -> dict[str, tuple[int, int]]:
    """The first process and the number of processes of each launcher, in the order of the offers.

    >>> assign_ranks(3, {"a": 2, "b": 0, "c": 2, "d": 1})
    {'a': (0, 2), 'c': (2, 1)}
    """
    ranks = {}
    first_rank = 0
    for name, offered in offers.items():
        count = min(offered, processes - first_rank)
        if count:
            ranks[name] = first_rank, count
            first_rank += count
    return ranks


def worth_restarting(
    *,
    startup_seconds: float,
    training_seconds: float,
    remaining_seconds: float | None,
    processes: int,
    new_processes: int,
) -> bool:
    """Whether to interrupt a job for a larger number of processes.

    The interruption takes as long as the last start, and then the same steps take less time. How long the
    additional processes will stay is unknown. So the job waits until it has trained for as long as it would
    need to win that time back. As in the ski rental problem, it then loses at most twice the optimum,
    whatever happens.

    Args:
      startup_seconds: the seconds that the last start took.
      training_seconds: the seconds since the first step.
      remaining_seconds: the seconds to the last step, at the present speed. None means unknown.
      processes: the present number of processes.
      new_processes: the number after the interruption.

    >>> resize = dict(startup_seconds=3, processes=3, new_processes=4)
    >>> [worth_restarting(training_seconds=t, remaining_seconds=None, **resize) for t in (11, 12)]
    [False, True]
    >>> worth_restarting(training_seconds=60, remaining_seconds=11, **resize)
    False
    """
    break_even_seconds = startup_seconds * new_processes / (new_processes - processes)
    if training_seconds < break_even_seconds:
        return False
    return remaining_seconds is None or remaining_seconds > break_even_seconds
