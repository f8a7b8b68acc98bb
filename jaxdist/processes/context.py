"""What all parts of a running experiment share: its folder, its log, its lock and its watchdog."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle.watchdog import NO_WATCHDOG, Watch
from jaxdist.type_aliases import Log


class RunContext(NamedTuple):
    """The surroundings of a run in this process.

    Attributes:
      folder: the run folder, on a disk or in object storage.
      log: shows a message to the user.
      watch: tells the watchdog which phase the run is in.
      assert_lock_held: raises an OSError if another process has taken over the folder. It is called before
        every commit.
      stop_requested: returns whether Ctrl-C or a preemption has asked the run to save and stop.
    """

    folder: Path
    log: Log = print
    watch: Watch = NO_WATCHDOG
    assert_lock_held: Callable[[], None] = lambda: None
    stop_requested: Callable[[], bool] = lambda: False

    def heartbeat(self) -> None:
        """Reports progress within a long phase, so that the watchdog does not take it for a hang."""
        self.watch.heartbeat()
