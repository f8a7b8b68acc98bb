"""The watchdog thread: writes the status of a process, prints what it waits for, and ends it when stuck.

Every process of a run has a watchdog. The training loop reports its progress by `enter(phase, step)`; the
thread checks it twice a second. It prints a line at least every ten seconds unless training makes visible
progress. If a run has several processes, a process that stays in one phase for longer than the stall timeout
prints the stacks of all threads and exits with code 75, because the others would wait for it forever.
"""

import contextlib
import faulthandler
import json
import os
import socket
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist import deprecated
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import exits, fault_injection, goodput, heartbeats, protocol, rates
from jaxdist.storage import atomic
from jaxdist.utils import terminal

QUIET_SECONDS = 10.0
TICK_SECONDS, LOOK_SECONDS = 0.02, 0.5
STALL_SECONDS, WAITING_SECONDS = 900.0, 10.0
# A process whose watchdog is silent for this long is frozen: stopped, or stuck in a library that holds the
# interpreter lock.
FROZEN_SECONDS = 15.0


class Watch(NamedTuple):
    """The functions by which the training loop reports to the watchdog.

    Attributes:
      enter: `enter(phase, step)` starts a phase, a key of `heartbeats.PHASES`.
      follow: `follow(folder)` also writes the status to this run folder from now on.
      now: `now()` returns the current phase and step.
      heartbeat: `heartbeat()` reports progress within a phase, which restarts the stall timeout.
      loaded: `loaded(seconds)` reports the time it took to make a batch, in any thread.
    """

    enter: Callable[[str, int], None]
    follow: Callable[[Path], None]
    now: Callable[[], tuple[str, int]]
    heartbeat: Callable[[], None]
    loaded: Callable[[float], None] = lambda seconds: None


NO_WATCHDOG = Watch(lambda phase, step: None, lambda folder: None, lambda: ("", 0), lambda: None)


def stall_timeout_seconds() -> float:
    """The time after which a process counts as stuck in a phase.

    Raises:
      Refused: the environment variable is not a positive number.
    """
    name = protocol.STALL_TIMEOUT
    text = deprecated.variable(name, str(STALL_SECONDS))
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not seconds > 0:
        raise Refused(f"{name}={text!r}: expected seconds, more than 0; write {name}=900")
    return seconds


@dataclass
class _Loop:
    """The progress of the training loop, shared between the loop and the watchdog thread.

    Attributes:
      rank_and_size: returns the rank of this process and the number of processes.
      joining: describes which processes have joined so far.
      began: when the watchdog started.
      folders: run folders that get the status.
      phase: the current phase.
      step: the current step.
      since: when the current phase began.
      last_heartbeat: when the loop last reported progress.
      spent: seconds spent in each phase before the current one.
      first: the step at which this process began to train; None before.
      steps_per_call: the steps of the last call of a compiled program.
      loading: seconds spent on making batches, in any thread.
    """

    rank_and_size: Callable[[], tuple[int, int]]
    joining: Callable[[], str]
    began: float
    folders: list[Path] = field(default_factory=list)
    phase: str = "import"
    step: int = 0
    since: float = 0.0
    last_heartbeat: float = 0.0
    spent: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    first: int | None = None
    steps_per_call: int = 1
    loading: float = 0.0

    def enter(self, phase: str, step: int) -> None:
        """Starts a phase."""
        instant = time.monotonic()
        self.spent[self.phase] += instant - self.since
        if self.first is not None and step > self.step:
            self.steps_per_call = step - self.step
        self.phase, self.step, self.since, self.last_heartbeat = phase, step, instant, instant
        if self.first is None and phase in ("compile", "step"):
            self.first = step

    def taken(self) -> int:
        """The number of steps that this process has taken; in a resumed run less than `step`."""
        return 0 if self.first is None else self.step - self.first

    def several(self) -> bool:
        """Whether other processes or a supervisor wait for this process."""
        return self.rank_and_size()[1] > 1 or exits.supervised()

    def may_be_ended(self) -> bool:
        """Whether the watchdog may end this process if it is stuck: others wait, or a timeout is set."""
        return self.several() or protocol.STALL_TIMEOUT in os.environ

    def log(self, text: str) -> None:
        """Prints a message for the user."""
        process = f"[process {self.rank_and_size()[0]}] " if self.several() else ""
        terminal.print_line(f"{process}step {self.step}: {text}", sys.stderr)

    def status(self, rate: float, shares: dict[str, float]) -> dict[str, Any]:
        """The status of this process, as JSON-serializable values."""
        process, processes = self.rank_and_size()
        lasted = time.monotonic() - self.since
        seconds = {**self.spent, self.phase: self.spent[self.phase] + lasted}
        return {
            "process": process,
            "processes": processes,
            "pid": os.getpid(),
            "host": socket.gethostname(),
            "time": time.time(),
            "phase": self.phase,
            "step": self.step,
            "first": self.first,
            "lasted": round(lasted, 3),
            "steps_per_second": round(rate, 3),
            "steps_per_call": self.steps_per_call,
            "shares": {name: round(share, 3) for name, share in shares.items()},
            "restarts": fault_injection.restarts(),
            "supervised": exits.supervised(),
            "seconds": {name: round(value, 3) for name, value in seconds.items()},
        }

    def follow(self, folder: Path) -> None:
        """Also writes the status to this run folder from now on."""
        if folder in self.folders:
            return
        with contextlib.suppress(OSError):
            heartbeats.status_folder(folder).mkdir(parents=True, exist_ok=True)
        self.folders.append(folder)
        if self.rank_and_size()[0] == 0:
            goodput.append_life(folder)
        self.write(self.status(0.0, {}))

    def write(self, status: dict[str, Any]) -> None:
        """Writes the status to all run folders."""
        for folder in self.folders:
            file = heartbeats.status_folder(folder) / protocol.file_of(status["process"])
            # A status that cannot be written does not stop the run; a full disk fails the next checkpoint.
            try:
                with atomic.replacing(file, durable=False) as handle:
                    handle.write(json.dumps(status).encode())
            except OSError:
                # Updating the file's time needs no disk space and still shows that the process is alive.
                with contextlib.suppress(OSError):
                    os.utime(file)

    def waits_for(self, status: dict[str, Any]) -> str:
        """Describes what this process waits for."""
        others = [
            other
            for folder in self.folders
            for other in heartbeats.read(folder)
            if other["process"] != status["process"] and other["restarts"] == status["restarts"]
        ]
        words = heartbeats.waits(status, others, now=time.time())
        joined = self.joining() if status["phase"] == "start" else ""
        return f"{words} ({status['lasted']:.0f} s) ...{joined and f' {joined}'}"


def _watchdog_loop(loop: _Loop, over: threading.Event, stall_timeout: float) -> None:
    """The loop of the watchdog thread."""
    quiet = QUIET_SECONDS - 2 * LOOK_SECONDS
    spoke = looked = loop.began
    warned = loop.began - quiet
    means, xla_seconds = rates.Rates(loop.began), rates.xla_clock()
    held = in_callback = 0.0
    while not over.is_set():
        asleep = time.monotonic()
        over.wait(TICK_SECONDS)
        instant = time.monotonic()
        # The thread wakes up late if the process was stopped or got no CPU time.
        held += max(instant - asleep - TICK_SECONDS, 0.0)
        in_callback += TICK_SECONDS * (
            loop.phase in ("step", "report") and rates.in_host_callback()
        )
        if instant - looked < LOOK_SECONDS:
            continue
        looked = instant
        status = loop.status(means.rate, means.shares)
        seconds = {
            "held": held,
            "data": status["seconds"].get("data", 0.0),
            "loading": loop.loading,
            "callback": in_callback,
            "computing": xla_seconds(),
        }
        if means.update(instant, loop.taken(), seconds):
            status = loop.status(means.rate, means.shares)
        loop.write(status)
        if loop.may_be_ended():
            _end_if_stuck(loop, status, stall_timeout)
        # Every process reports a phase that takes long. Otherwise only process 0 prints a line.
        if status["lasted"] >= quiet and instant - warned >= quiet:
            spoke = warned = instant
            loop.log(loop.waits_for(status))
        elif instant - spoke >= quiet and status["process"] == 0 and not sys.stderr.isatty():
            spoke = instant
            # While steps are taken, the lines of progress are enough.
            if not means.rate or status["lasted"] >= QUIET_SECONDS / 2:
                warned = instant
                loop.log(loop.waits_for(status))


def _end_if_stuck(loop: _Loop, status: dict[str, Any], stall_timeout: float) -> None:
    """Prints the stacks of all threads and ends the process if it exceeds the stall timeout."""
    # A second timer, which also fires while a stuck extension holds the interpreter lock.
    faulthandler.dump_traceback_later(stall_timeout + FROZEN_SECONDS, exit=True, file=2)
    # A process that only waits in a collective exits later; the stuck process prints its stacks first.
    later = WAITING_SECONDS if status["phase"] in heartbeats.MEETING else 0.0
    if (still := time.monotonic() - loop.last_heartbeat) > stall_timeout + later:
        loop.log(f"stuck in phase {status['phase']} for {still:.0f} s; all stacks:")
        faulthandler.dump_traceback(file=2, all_threads=True)
        os._exit(protocol.RESTART)


@contextlib.contextmanager
def watching(
    rank_and_size: Callable[[], tuple[int, int]], *, joining: Callable[[], str] = lambda: ""
) -> Iterator[Watch]:
    """Runs the watchdog thread inside a `with` block. Until the first `enter` the phase is `import`.

    Args:
      rank_and_size: `rank_and_size()` returns the number of this process and the number of processes. A stuck
        process is ended only if there are several, if it has a supervisor, or if the user has set a timeout.
      joining: `joining()` returns a description of the processes that have joined; used in the phase `start`.

    Example:
      >>> with watching(lambda: (0, 1)) as watch:
      ...     watch.enter("step", 17)
      ...     watch.now()
      ('step', 17)
    """
    stall_timeout, plan = stall_timeout_seconds(), fault_injection.read()
    began = time.monotonic()
    loop = _Loop(rank_and_size, joining, began, since=began, last_heartbeat=began)
    over = threading.Event()

    def enter(phase: str, step: int) -> None:
        loop.enter(phase, step)
        fault_injection.inject(plan, rank_and_size()[0], phase, step)

    def heartbeat() -> None:
        loop.last_heartbeat = time.monotonic()

    def loaded(seconds: float) -> None:
        loop.loading += seconds

    faulthandler.register(protocol.STACKS, file=2, all_threads=True)
    thread = threading.Thread(
        target=_watchdog_loop, args=(loop, over, stall_timeout), name="watchdog", daemon=True
    )
    thread.start()
    try:
        fault_injection.inject(plan, rank_and_size()[0], "import", 0)
        yield Watch(enter, loop.follow, lambda: (loop.phase, loop.step), heartbeat, loaded)
    finally:
        over.set()
        thread.join()
        faulthandler.unregister(protocol.STACKS)
        if loop.may_be_ended():
            faulthandler.cancel_dump_traceback_later()
        loop.write(loop.status(0.0, {}))
