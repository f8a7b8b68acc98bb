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
from jaxdist.processes.lifecycle.stored_run import StoredRun
from jaxdist.processes.supervise.elastic import world_sizes
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.launchers import Launcher
from jaxdist.storage import manifest

# Processes that keep failing are tried again after this time, which doubles with each failure.
AGAIN_SECONDS = 600.0


class Pause(NamedTuple):
    """Processes of a launcher that are not used for a while.

    Attributes:
      processes: how many to leave out.
      seconds: the length of the pause.
      until: the end of this time, by the monotonic clock.
      is_inherited: whether an earlier leader or job paused them. If so, they are still used when needed.
    """

    processes: int
    seconds: float
    until: float
    is_inherited: bool = False


@dataclass
class HostPool:
    """Chooses the number of processes of a job from what its launchers offer.

    Attributes:
      least: the job waits for more processes while it has fewer than these.
      most: the largest number of processes that the job uses.
      layout: the layout of the run's workers; None while it is unknown.
      paused: by launcher, the processes that are not used for a while.
    """

    least: int
    most: int
    layout: world_sizes.Layout | None = None
    paused: dict[str, Pause] = field(default_factory=dict)

    def of(self, launchers: Iterable[Launcher]) -> dict[str, int]:
        """The number of processes that can be used, by launcher."""
        staying = [x for x in launchers if not x.leaving]
        offers = {x.token: self._usable(x) for x in staying}
        inherited = {token for token, pause in self.paused.items() if pause.is_inherited}
        return (
            offers
            if self.largest(offers)
            else offers | {x.token: x.processes for x in staying if x.token in inherited}
        )

    def note(self, folder: Path, launcher: Launcher) -> None:
        """Writes the pause of a launcher into the run folder, for later leaders and jobs."""
        pause, now = self.paused[launcher.token], time.time()
        line = {"address": launcher.address, "token": launcher.token, "processes": pause.processes}
        line |= {"time": now, "seconds": pause.seconds}
        with contextlib.suppress(OSError), _bad_hosts(folder).open("a") as file:
            file.write(json.dumps(line) + "\n")

    def inherit(self, folder: Path, launchers: Iterable[Launcher]) -> Iterator[str]:
        """Inherits the pauses of earlier launchers on the same hosts, and yields a message for each."""
        file, kinds = (
            _bad_hosts(folder),
            {"address": str, "token": str, "processes": int, "time": float, "seconds": float},
        )
        lines = map(heartbeats.record, heartbeats.text_of(file, manifest.JSON_BYTES).splitlines())
        noted = [line for line in lines if heartbeats.fits(line, kinds)]
        for launcher, line in itertools.product(launchers, reversed(noted)):
            left = min(line["time"] + line["seconds"] - time.time(), line["seconds"])
            is_later = line["address"] == launcher.address and launcher.joined > line["time"]
            if (
                left > 0
                and launcher.token not in self.paused
                and (is_later or line["token"] == launcher.token)
            ):
                self.paused[launcher.token] = Pause(
                    line["processes"], line["seconds"], time.monotonic() + left, True
                )
                yield (
                    f"{line['processes']} of the processes of {launcher.host} failed before, and for "
                    f"{left / 60:.0f} minutes are used only if needed; to forget that, remove {file}"
                )

    def largest(self, offers: dict[str, int]) -> int:
        """The largest number of processes with which the job can run now; 0: it has to wait."""
        offered = sum(offers.values())
        return world_sizes.largest_fit(
            offered, least=self.least, most=self.most, layout=self.layout
        )

    def pause(self, launcher: Launcher, processes: int, others: Iterable[Launcher]) -> bool:
        """Pauses some processes of a launcher. Returns False, and pauses none, if the job needs them.

        Args:
          launcher: the launcher whose processes have failed.
          processes: how many to leave out.
          others: the other launchers.
        """
        left = {**self.of(others), launcher.token: max(self._usable(launcher) - processes, 0)}
        if not self.largest(left):
            return False
        before = self.paused.get(launcher.token, Pause(0, AGAIN_SECONDS / 2, 0.0))
        now, seconds = time.monotonic(), 2 * before.seconds
        more = processes + (before.processes if before.until > now else 0)
        self.paused[launcher.token] = Pause(more, seconds, now + seconds)
        return True

    def misfit(self) -> str:
        """Why no number of processes from `least` to `most` fits the workers; empty if one does."""
        if self.layout is None or self.largest({"": self.most}):
            return ""
        # One process always fits, unless a worker needs more devices than it has.
        fitting = [n for n in range(1, self.least) if world_sizes.fits(n, self.layout)]
        cure = f"write --min {fitting[-1]}" if fitting else "write a larger --max"
        workers = f"{self.layout.workers} workers cannot be laid out on {self.least}"
        up = f" to {self.most}" if self.most > self.least else ""
        return f"--min {self.least} --max {self.most}: {workers}{up} processes; {cure}"

    def _usable(self, launcher: Launcher) -> int:
        paused = self.paused.get(launcher.token)
        less = paused.processes if paused and paused.until > time.monotonic() else 0
        return max(launcher.processes - less, 0)


def _bad_hosts(folder: Path) -> Path:
    return heartbeats.status_folder(folder) / protocol.BAD_HOSTS


def worth_restarting(folder: Path, attempt: Attempt, larger: int) -> bool:
    """Whether to interrupt an attempt for more processes; see `world_sizes.worth_restarting`."""
    for reported in heartbeats.read(folder):
        seconds = reported.get("seconds")
        if reported["process"] or reported["restarts"] != attempt.number:
            continue
        if not isinstance(seconds, dict) or "step" not in seconds:
            return False
        starting = sum(x for phase, x in seconds.items() if goodput.is_start(phase))
        steps, rate = StoredRun.observe(folder).steps, reported["steps_per_second"]
        return world_sizes.worth_restarting(
            starting=starting,
            trained=sum(seconds.values()) - starting,
            remaining=(steps - reported["step"]) / rate if steps and rate else None,
            processes=attempt.processes,
            larger=larger,
        )
    return False
