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
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import exits, fault_injection, goodput, heartbeats, protocol, rates
from jaxdist.processes.lifecycle.heartbeats import ProcessStatus
from jaxdist.storage import atomic, run_files
from jaxdist.utils import terminal

QUIET_SECONDS = 10.0  # The user sees a message at least this often.
TICK_SECONDS = 0.02  # The thread samples what the process does this often.
STATUS_SECONDS = 0.5  # It writes the status this often.
LOG_SECONDS = QUIET_SECONDS - 2 * STATUS_SECONDS
STALL_SECONDS = 900.0
# A process that only waits in a collective exits this much later, so the stuck one prints its stacks first.
WAITING_SECONDS = 10.0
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


NO_WATCHDOG = Watch(
    enter=lambda phase, step: None,
    follow=lambda folder: None,
    now=lambda: ("", 0),
    heartbeat=lambda: None,
)


def stall_timeout_seconds() -> float:
    """The time after which a process counts as stuck in a phase.

    Raises:
      Refused: the environment variable is not a positive number.
    """
    name = protocol.STALL_TIMEOUT
    text = os.environ.get(name, str(STALL_SECONDS))
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not seconds > 0:
        raise Refused(f"{name}={text!r}: expected seconds, more than 0; write {name}=900")
    return seconds


@dataclass
class _Progress:
    """The progress of the training loop, shared between the loop and the watchdog thread.

    Attributes:
      rank_and_size: returns the rank of this process and the number of processes.
      joining: describes which processes have joined so far.
      start_time: when the watchdog started.
      folders: run folders that get the status.
      phase: the current phase.
      step: the current step.
      phase_start_time: when the current phase began.
      last_heartbeat: when the loop last reported progress.
      seconds_by_phase: seconds spent in each phase before the current one.
      first_step: the step at which this process began to train; None before.
      steps_per_call: the steps of the last call of a compiled program.
      loading_seconds: seconds spent on making batches, in any thread.
    """

    rank_and_size: Callable[[], tuple[int, int]]
    joining: Callable[[], str]
    start_time: float
    folders: list[Path] = field(default_factory=list)
    phase: str = "import"
    step: int = 0
    phase_start_time: float = 0.0
    last_heartbeat: float = 0.0
    seconds_by_phase: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    first_step: int | None = None
    steps_per_call: int = 1
    loading_seconds: float = 0.0

    def enter(self, phase: str, step: int) -> None:
        """Starts a phase."""
        now = time.monotonic()
        self.seconds_by_phase[self.phase] += now - self.phase_start_time
        if self.first_step is not None and step > self.step:
            self.steps_per_call = step - self.step

        self.phase = phase
        self.step = step
        self.phase_start_time = now
        self.last_heartbeat = now
        if self.first_step is None and phase in ("compile", "step"):
            self.first_step = step

    def heartbeat(self) -> None:
        """Restarts the stall timeout."""
        self.last_heartbeat = time.monotonic()

    def add_loading_time(self, seconds: float) -> None:
        """Counts the time that it took to make a batch."""
        self.loading_seconds += seconds

    def count_steps(self) -> int:
        """The number of steps that this process has taken; in a resumed run less than `step`."""
        if self.first_step is None:
            return 0
        return self.step - self.first_step

    def is_awaited(self) -> bool:
        """Whether other processes or a supervisor wait for this process."""
        return self.rank_and_size()[1] > 1 or exits.is_supervised()

    def may_be_ended(self) -> bool:
        """Whether the watchdog may end this process if it is stuck: others wait, or a timeout is set."""
        return self.is_awaited() or protocol.STALL_TIMEOUT in os.environ

    def log(self, text: str) -> None:
        """Prints a message for the user."""
        message = f"step {self.step}: {text}"
        if self.is_awaited():
            rank, _ = self.rank_and_size()
            message = f"[process {rank}] {message}"
        terminal.print_line(message, sys.stderr)

    def make_status(self, rate: float, shares: dict[str, float]) -> ProcessStatus:
        """The status of this process, as JSON-serializable values."""
        process, processes = self.rank_and_size()
        phase_seconds = time.monotonic() - self.phase_start_time
        seconds = {
            **self.seconds_by_phase,
            self.phase: self.seconds_by_phase[self.phase] + phase_seconds,
        }
        return {
            "process": process,
            "processes": processes,
            "pid": os.getpid(),
            "host": socket.gethostname(),
            "time": time.time(),
            "phase": self.phase,
            "step": self.step,
            "first": self.first_step,
            "lasted": round(phase_seconds, 3),
            "steps_per_second": round(rate, 3),
            "steps_per_call": self.steps_per_call,
            "shares": {name: round(share, 3) for name, share in shares.items()},
            "restarts": fault_injection.read_restart_count(),
            "supervised": exits.is_supervised(),
            "seconds": {name: round(value, 3) for name, value in seconds.items()},
        }

    def follow(self, folder: Path) -> None:
        """Also writes the status to this run folder from now on."""
        if folder in self.folders:
            return
        with contextlib.suppress(OSError):
            run_files.status_folder(folder).mkdir(parents=True, exist_ok=True)
        self.folders.append(folder)
        if self.rank_and_size()[0] == 0:
            goodput.append_life(folder)
        self.write_status(self.make_status(0.0, {}))

    def write_status(self, status: ProcessStatus) -> None:
        """Writes the status to all run folders."""
        for folder in self.folders:
            file = run_files.status_folder(folder) / protocol.process_file_name(status["process"])
            # A status that cannot be written does not stop the run; a full disk fails the next checkpoint.
            try:
                with atomic.replacing(file, durable=False) as handle:
                    handle.write(json.dumps(status).encode())
            except OSError:
                # Updating the file's time needs no disk space and still shows that the process is alive.
                with contextlib.suppress(OSError):
                    os.utime(file)

    def describe_wait(self, status: ProcessStatus) -> str:
        """Describes what this process waits for."""
        others = [
            other
            for folder in self.folders
            for other in heartbeats.read_statuses(folder)
            if other["process"] != status["process"] and other["restarts"] == status["restarts"]
        ]
        reason = heartbeats.describe_wait(status, others, now=time.time())
        message = f"{reason} ({status['lasted']:.0f} s) ..."

        if status["phase"] == "start":
            connections = self.joining()
            if connections:
                message += f" {connections}"
        return message


class _Watchdog:
    """The work of the watchdog thread, and the state that only this thread uses."""

    def __init__(self, progress: _Progress, stall_timeout: float) -> None:
        self._progress = progress
        self._stall_timeout = stall_timeout
        self._rates = rates.Rates(progress.start_time)
        self._xla_clock = rates.XlaClock()
        self._starved_seconds = 0.0
        self._callback_seconds = 0.0
        self._quiet_start_time = progress.start_time
        self._last_message_time = progress.start_time - LOG_SECONDS

    def run(self, done: threading.Event) -> None:
        """Watches the process until the event is set."""
        last_status_time = self._progress.start_time
        while not done.is_set():
            sleep_start_time = time.monotonic()
            done.wait(TICK_SECONDS)
            now = time.monotonic()

            # The thread wakes up late if the process was stopped or got no CPU time.
            self._starved_seconds += max(now - sleep_start_time - TICK_SECONDS, 0.0)
            if self._progress.phase in ("step", "report") and rates.in_host_callback():
                self._callback_seconds += TICK_SECONDS

            if now - last_status_time >= STATUS_SECONDS:
                last_status_time = now
                status = self._measure_status(now)
                self._progress.write_status(status)
                if self._progress.may_be_ended():
                    self._exit_if_stuck(status["phase"])
                self._log_if_quiet(status, now)

    def _measure_status(self, now: float) -> ProcessStatus:
        status = self._progress.make_status(self._rates.rate, self._rates.shares)
        seconds = {
            "held": self._starved_seconds,
            "data": status["seconds"].get("data", 0.0),
            "loading": self._progress.loading_seconds,
            "callback": self._callback_seconds,
            "computing": self._xla_clock.read_seconds(),
        }
        if self._rates.update(now, self._progress.count_steps(), seconds):
            status = self._progress.make_status(self._rates.rate, self._rates.shares)
        return status

    def _exit_if_stuck(self, phase: str) -> None:
        """Prints the stacks of all threads and ends the process if it exceeds the stall timeout."""
        # This second timer also fires while a stuck extension holds the interpreter lock.
        faulthandler.dump_traceback_later(self._stall_timeout + FROZEN_SECONDS, exit=True, file=2)

        timeout = self._stall_timeout
        if phase in heartbeats.COLLECTIVE_PHASES:
            timeout += WAITING_SECONDS
        stalled_seconds = time.monotonic() - self._progress.last_heartbeat
        if stalled_seconds > timeout:
            self._progress.log(f"stuck in phase {phase} for {stalled_seconds:.0f} s; all stacks:")
            faulthandler.dump_traceback(file=2, all_threads=True)
            os._exit(protocol.RESTART)

    def _log_if_quiet(self, status: ProcessStatus, now: float) -> None:
        """Reports a long phase in every process. Otherwise only process 0 prints a sign of life."""
        is_long_phase = status["lasted"] >= LOG_SECONDS
        is_quiet = now - self._quiet_start_time >= LOG_SECONDS
        if is_long_phase and now - self._last_message_time >= LOG_SECONDS:
            self._quiet_start_time = now
            self._log_wait(status, now)
        elif is_quiet and status["process"] == 0 and not sys.stderr.isatty():
            self._quiet_start_time = now
            # While steps are taken, the lines of progress are enough.
            if not self._rates.rate or status["lasted"] >= QUIET_SECONDS / 2:
                self._log_wait(status, now)

    def _log_wait(self, status: ProcessStatus, now: float) -> None:
        self._last_message_time = now
        self._progress.log(self._progress.describe_wait(status))


@contextlib.contextmanager
def start_watchdog(
    rank_and_size: Callable[[], tuple[int, int]], *, joining: Callable[[], str] = lambda: ""
) -> Iterator[Watch]:
    """Runs the watchdog thread inside a `with` block. Until the first `enter` the phase is `import`.

    Args:
      rank_and_size: `rank_and_size()` returns the number of this process and the number of processes. A stuck
        process is ended only if there are several, if it has a supervisor, or if the user has set a timeout.
      joining: `joining()` returns a description of the processes that have joined; used in the phase `start`.

    Example:
      >>> with start_watchdog(lambda: (0, 1)) as watch:
      ...     watch.enter("step", 17)
      ...     watch.now()
      ('step', 17)
    """
    stall_timeout = stall_timeout_seconds()
    fault_plan = fault_injection.read_plan()
    start_time = time.monotonic()
    progress = _Progress(
        rank_and_size, joining, start_time, phase_start_time=start_time, last_heartbeat=start_time
    )
    done = threading.Event()

    def enter(phase: str, step: int) -> None:
        progress.enter(phase, step)
        fault_injection.inject(fault_plan, rank_and_size()[0], phase, step)

    def watch_process() -> None:
        _Watchdog(progress, stall_timeout).run(done)

    faulthandler.register(protocol.STACKS, file=2, all_threads=True)
    thread = threading.Thread(target=watch_process, name="watchdog", daemon=True)
    thread.start()
    try:
        fault_injection.inject(fault_plan, rank_and_size()[0], "import", 0)
        yield Watch(
            enter=enter,
            follow=progress.follow,
            now=lambda: (progress.phase, progress.step),
            heartbeat=progress.heartbeat,
            loaded=progress.add_loading_time,
        )
    finally:
        done.set()
        thread.join()
        faulthandler.unregister(protocol.STACKS)
        if progress.may_be_ended():
            faulthandler.cancel_dump_traceback_later()
        progress.write_status(progress.make_status(0.0, {}))
