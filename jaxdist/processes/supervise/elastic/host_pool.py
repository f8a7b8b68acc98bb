"""The processes that the launchers of an elastic job offer, without those that keep failing."""

import contextlib
import itertools
import json
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle import goodput, heartbeats, protocol
from jaxdist.processes.supervise.elastic import world_sizes
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.launchers import Launcher
from jaxdist.storage import json_fields, manifest, run_files
from jaxdist.storage.stored_run import StoredRun

# Processes that keep failing are tried again after this time, which doubles with each failure.
RETRY_SECONDS = 600.0
# The fields of a line in `protocol.BAD_HOSTS`.
PAUSE_FIELDS = {"address": str, "token": str, "processes": int, "time": float, "seconds": float}


class Pause(NamedTuple):
    """Processes of a launcher that are not used for a while.

    Attributes:
      processes: how many to leave out.
      seconds: the length of the pause.
      deadline: the end of this time, by the monotonic clock.
      is_inherited: whether an earlier leader or job paused them. If so, they are still used when needed.
    """

    processes: int
    seconds: float
    deadline: float
    is_inherited: bool = False


@dataclass
class HostPool:
    """Chooses the number of processes of a job from what its launchers offer.

    Attributes:
      min_processes: the job waits for more processes while it has fewer than these.
      max_processes: the largest number of processes that the job uses.
      layout: the layout of the run's workers; None while it is unknown.
      pauses: by launcher, the processes that are not used for a while.
    """

    min_processes: int
    max_processes: int
    layout: world_sizes.Layout | None = None
    pauses: dict[str, Pause] = field(default_factory=dict)

    def collect_offers(self, launchers: Iterable[Launcher]) -> dict[str, int]:
        """The number of processes that can be used, by launcher."""
        candidates = [launcher for launcher in launchers if not launcher.leaving]
        offers = {launcher.token: self._count_usable(launcher) for launcher in candidates}
        if self.choose_size(offers):
            return offers

        # The job would have to wait, so processes that failed under an earlier leader get another chance.
        for launcher in candidates:
            pause = self.pauses.get(launcher.token)
            if pause and pause.is_inherited:
                offers[launcher.token] = launcher.processes
        return offers

    def record_pause(self, folder: Path, launcher: Launcher) -> None:
        """Writes the pause of a launcher into the run folder, for later leaders and jobs."""
        pause = self.pauses[launcher.token]
        record = {
            "address": launcher.address,
            "token": launcher.token,
            "processes": pause.processes,
            "time": time.time(),
            "seconds": pause.seconds,
        }
        with contextlib.suppress(OSError), _locate_bad_hosts(folder).open("a") as file:
            file.write(json.dumps(record) + "\n")

    def inherit_pauses(self, folder: Path, launchers: Iterable[Launcher]) -> Iterator[str]:
        """Inherits the pauses of earlier launchers on the same hosts, and yields a message for each."""
        file = _locate_bad_hosts(folder)
        lines = heartbeats.read_text(file, manifest.JSON_BYTES).splitlines()
        records = [
            record
            for record in map(heartbeats.parse_record, lines)
            if json_fields.has_fields(record, PAUSE_FIELDS)
        ]

        for launcher, record in itertools.product(launchers, reversed(records)):
            seconds_left = min(record["time"] + record["seconds"] - time.time(), record["seconds"])
            if seconds_left <= 0 or launcher.token in self.pauses:
                continue

            is_successor = (
                record["address"] == launcher.address and launcher.joined > record["time"]
            )
            if is_successor or record["token"] == launcher.token:
                self.pauses[launcher.token] = Pause(
                    processes=record["processes"],
                    seconds=record["seconds"],
                    deadline=time.monotonic() + seconds_left,
                    is_inherited=True,
                )
                yield (
                    f"{record['processes']} of the processes of {launcher.host} failed before, and for "
                    f"{seconds_left / 60:.0f} minutes are used only if needed; to forget that, remove {file}"
                )

    def choose_size(self, offers: dict[str, int]) -> int:
        """The largest number of processes with which the job can run now, or 0 if it has to wait."""
        offered = sum(offers.values())
        return world_sizes.find_largest_size(
            offered,
            min_processes=self.min_processes,
            max_processes=self.max_processes,
            layout=self.layout,
        )

    def find_full_size(self) -> int:
        """The number of processes with which the job runs if enough are offered."""
        return self.choose_size({"": self.max_processes})

    def pause(self, launcher: Launcher, processes: int, others: Iterable[Launcher]) -> bool:
        """Pauses some processes of a launcher. Returns False, and pauses none, if the job needs them.

        Args:
          launcher: the launcher whose processes have failed.
          processes: how many to leave out.
          others: the other launchers.
        """
        remaining_offers = self.collect_offers(others)
        remaining_offers[launcher.token] = max(self._count_usable(launcher) - processes, 0)
        if not self.choose_size(remaining_offers):
            return False

        now = time.monotonic()
        seconds = RETRY_SECONDS
        previous_pause = self.pauses.get(launcher.token)
        if previous_pause:
            seconds = 2 * previous_pause.seconds
            if previous_pause.deadline > now:
                processes += previous_pause.processes
        self.pauses[launcher.token] = Pause(processes, seconds, deadline=now + seconds)
        return True

    def explain_misfit(self) -> str:
        """Why no allowed number of processes fits the workers; empty if one does."""
        if self.layout is None or self.find_full_size():
            return ""

        # One process always fits, unless a worker needs more devices than it has.
        smaller_sizes = [
            n for n in range(1, self.min_processes) if world_sizes.fits(n, self.layout)
        ]
        hint = f"write --min {smaller_sizes[-1]}" if smaller_sizes else "write a larger --max"
        sizes = str(self.min_processes)
        if self.max_processes > self.min_processes:
            sizes += f" to {self.max_processes}"
        return (
            f"--min {self.min_processes} --max {self.max_processes}: "
            f"{self.layout.workers} workers cannot be laid out on {sizes} processes; {hint}"
        )

    def _count_usable(self, launcher: Launcher) -> int:
        pause = self.pauses.get(launcher.token)
        if pause and pause.deadline > time.monotonic():
            return max(launcher.processes - pause.processes, 0)
        return launcher.processes


def _locate_bad_hosts(folder: Path) -> Path:
    return run_files.status_folder(folder) / protocol.BAD_HOSTS


def worth_restarting(folder: Path, attempt: Attempt, new_processes: int) -> bool:
    """Whether to interrupt an attempt for more processes; see `world_sizes.worth_restarting`."""
    for status in heartbeats.read_statuses(folder):
        seconds = status.get("seconds")
        if status["process"] or status["restarts"] != attempt.number:
            continue
        if not isinstance(seconds, dict) or "step" not in seconds:
            return False

        startup_seconds = sum(
            value for phase, value in seconds.items() if goodput.is_startup_phase(phase)
        )
        steps = StoredRun.observe(folder).steps
        rate = status["steps_per_second"]
        remaining_seconds = None
        if steps and rate:
            remaining_seconds = (steps - status["step"]) / rate
        return world_sizes.worth_restarting(
            startup_seconds=startup_seconds,
            training_seconds=sum(seconds.values()) - startup_seconds,
            remaining_seconds=remaining_seconds,
            processes=attempt.processes,
            new_processes=new_processes,
        )
    return False
