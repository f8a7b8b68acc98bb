"""The supervisor: starts the processes of a run on this host, and restarts them together after a failure.

As in torchrun, a failure of one process ends all. Each restart uses a new port and waits longer than the one
before. After `max_restarts` failures without a new checkpoint the supervisor gives up. The kernel kills the
child processes when the supervisor ends, however it ends.
"""

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import goodput, protocol, stop_requests, watchdog
from jaxdist.processes.supervise import children, diagnosis, gpus, hooks, liveness
from jaxdist.processes.supervise.diagnosis import AttemptEnd
from jaxdist.processes.supervise.failures import Failures, backoff_seconds
from jaxdist.storage import file_lock, manifest, paths, run_files, scratch
from jaxdist.utils import terminal

POLL_SECONDS = 0.05
# These signals stop the run at once, without saving, as a second Ctrl-C does. SIGQUIT is Ctrl-\\.
ABORT_SIGNALS = (signal.SIGQUIT, signal.SIGALRM)


def launch(
    command: Sequence[str],
    folder: Path,
    *,
    processes: int = 2,
    devices_per_process: int = 1,
    max_restarts: int = 3,
) -> int:
    """Runs `jaxdist COMMAND`, or a script, in several processes until it is done.

    Args:
      command: `["train", CONFIG, ...]`, or a script with its program: `["python", "my.py"]`.
      folder: the run folder, which may be in object storage; for a script any empty folder.
      processes: number of processes.
      devices_per_process: simulated CPU devices per process.
      max_restarts: the job gives up after more failures in a row than this without a new checkpoint.

    Returns:
      The exit code. It is 0 if the run is done, and 75 if it has stopped and saved. Otherwise it is the code
      of the process that failed first.

    Raises:
      Refused: a count is out of range, or the folder has another supervisor.
    """
    for name, value in (("processes", processes), ("devices-per-process", devices_per_process)):
        if value < 1:
            raise Refused(f"--{name} {value}: expected a positive integer; write --{name} 2")
    if max_restarts < 0:
        raise Refused(f"--max-restarts {max_restarts}: expected 0 or more; write 3")
    gpus.assign_gpus(0, processes)  # This rejects an uneven split before anything starts.

    with (
        _supervisor_lock(folder) as log_event,
        collect_signals() as received_signals,
    ):
        supervisor = _Supervisor(
            folder=folder,
            process_count=processes,
            is_script=children.is_script(command),
            start_child=partial(children.start_child, command, devices_per_process),
            received_signals=received_signals,
            log_event=log_event,
        )
        return supervisor.run(max_restarts)


@dataclass
class _Supervisor:
    """Runs the attempts of a job on this host.

    Attributes:
      folder: the run folder.
      process_count: the number of processes of each attempt.
      is_script: whether they run a user's script, whose status and checkpoints are unknown.
      start_child: starts a process with some environment variables.
      received_signals: the requests to stop. A signal handler may append one between any two statements.
      log_event: records an event for `jaxdist status` and `--on-event`.
      restarts: the number of restarts so far.
    """

    folder: Path
    process_count: int
    is_script: bool
    start_child: Callable[[dict[str, str]], children.Child]
    received_signals: list[int]
    log_event: Callable[..., None]
    restarts: int = 0

    def run(self, max_restarts: int) -> int:
        """Restarts the job until it is done, is stopped or keeps failing, and returns the exit code."""
        failures = Failures(max_restarts, find_newest_checkpoint(self.folder))
        while True:
            self.log_event("start", restarts=self.restarts, step=failures.step)
            end = self._run_attempt()
            step = find_newest_checkpoint(self.folder)
            self._log_end(end, step)
            if end.code == 0 or self.received_signals or not end.may_restart:
                log(end.details)
                return end.exit_code

            reason = failures.add(end, step)
            if reason:
                if self.is_script:  # The usual reason speaks of checkpoints.
                    reason = f"a script is restarted at most --max-restarts {max_restarts} times"
                # The traceback is printed last, where users look for it.
                log(f"jaxdist launch: {end.cause}; given up: {reason}", end.details)
                return end.code

            self.restarts += 1
            seconds = backoff_seconds(failures.count)
            resume_step = None if self.is_script else step
            announcement = describe_restart(self.restarts, resume_step, seconds)
            log(end.details, f"jaxdist launch: {end.cause}; {announcement}")
            self._back_off(seconds)
            if self.received_signals:
                return protocol.signal_exit_code(self.received_signals[0])

    def _run_attempt(self) -> AttemptEnd:
        """Starts all processes, waits for all of them or the first failure, and then kills the rest."""
        remove_error_file(self.folder)
        with scratch.create_folder() as errors_folder, children.reserve_port() as port:
            processes = []
            try:
                for rank in range(self.process_count):
                    variables = children.make_environment(
                        rank, self.process_count, self.restarts, port, str(errors_folder)
                    )
                    variables |= gpus.assign_gpus(rank, self.process_count)
                    processes.append(self.start_child(variables))
                return self._wait_for_end(processes, errors_folder)
            finally:
                for process in processes:
                    children.kill_child(process)

    def _wait_for_end(self, processes: Sequence[children.Child], errors_folder: Path) -> AttemptEnd:
        pids = []
        if not self.is_script:  # A script writes no status.
            pids = [process.pid for process in processes]
        detector = liveness.FreezeDetector(
            self.folder, pids, seconds=liveness.freeze_timeout_seconds()
        )

        handled_count = 0
        while True:
            exit_codes = [process.poll() for process in processes]
            if self.is_script and (errors_folder / protocol.STOPPED).exists():
                # With this code `jd.train` ends a script whose run it has saved.
                exit_codes = [0 if code == protocol.RESTART else code for code in exit_codes]
            if len(self.received_signals) > handled_count:
                if handled_count or self.received_signals[0] in ABORT_SIGNALS:
                    return diagnosis.diagnose_interrupt(
                        self.received_signals[-1], "stopped at once"
                    )
                handled_count = len(self.received_signals)
                self._forward_signal(processes, self.received_signals[-1])

            if all(code == 0 for code in exit_codes):
                return diagnosis.diagnose_clean_exit(errors_folder, self.received_signals)
            if any(exit_codes):
                return diagnosis.diagnose_failure(
                    processes, exit_codes, errors_folder, self.received_signals
                )
            frozen = detector.poll()
            if frozen:
                return diagnosis.diagnose_freeze(processes[frozen.process], frozen)
            time.sleep(POLL_SECONDS)

    def _forward_signal(self, processes: Sequence[children.Child], number: int) -> None:
        # JAX handles SIGTERM, and makes all processes stop at the same step. A loop that does not ask JAX
        # would continue, so a script gets Ctrl-C as it is.
        stop_signal = signal.SIGTERM
        if self.is_script and number == signal.SIGINT:
            stop_signal = signal.SIGINT
        for process in processes:
            process.send_signal(stop_signal)

        name = signal.Signals(number).name
        self.log_event("stopping", cause=name)
        effect = "passed on to the script" if self.is_script else "saving, then stopping"
        log(f"jaxdist launch: {name}: {effect}; repeat the signal to stop at once")

    def _log_end(self, end: AttemptEnd, step: int) -> None:
        if self.received_signals or end.stopped:
            outcome = "stopped"
        elif end.code:
            outcome = "failed"
        else:
            outcome = "done"
        self.log_event(outcome, cause=end.cause, step=step, restarts=self.restarts)

    def _back_off(self, seconds: float) -> None:
        """Sleeps until the time is over or a signal comes, and prints the remaining time now and then."""
        now = time.monotonic()
        deadline = now + seconds
        last_message_time = now
        while now < deadline and not self.received_signals:
            if now - last_message_time >= watchdog.QUIET_SECONDS:
                last_message_time = now
                log(f"jaxdist launch: {deadline - now:.0f} s to the restart")
            time.sleep(POLL_SECONDS)
            now = time.monotonic()


def remove_error_file(folder: Path) -> None:
    """Removes error.json before an attempt, because a process never replaces that file."""
    if not paths.is_remote(folder):
        with contextlib.suppress(OSError):
            (folder / protocol.ERROR).unlink()


def describe_restart(restarts: int, step: int | None, pause: float) -> str:
    """Describes the next attempt; the step is None for a script, whose checkpoints are unknown.

    >>> describe_restart(2, 50, 0.5), describe_restart(1, -1, 0.0), describe_restart(1, None, 0.0)
    ('restart 2 from step 50 in 0.5 s', 'restart 1 from the beginning in 0.0 s', 'restart 1 in 0.0 s')
    """
    if step is None:
        return f"restart {restarts} in {pause:.1f} s"
    if step < 0:
        return f"restart {restarts} from the beginning in {pause:.1f} s"
    return f"restart {restarts} from step {step} in {pause:.1f} s"


def find_newest_checkpoint(folder: Path) -> int:
    """The step of the newest complete checkpoint, or -1 if there is none."""
    return max(manifest.list_saved_steps(folder / "checkpoints"), default=-1)


@contextlib.contextmanager
def _supervisor_lock(folder: Path) -> Iterator[Callable[..., None]]:
    """Locks the folder for this supervisor; yields a function that logs its events in the folder."""
    status_folder = run_files.status_folder(folder)
    with file_lock.hold_lock(
        status_folder / protocol.SUPERVISOR_LOCK, folder=folder, activity="has a supervisor:"
    ):
        goodput.clear_statuses(folder)
        yield make_event_logger(folder)


def make_event_logger(folder: Path, **common_fields: object) -> Callable[..., None]:
    """Returns a function that logs an event of the supervisor, by its name and fields, in the run folder."""

    def log_event(name: str, **fields: object) -> None:
        record = {"time": time.time(), "event": name, "pid": os.getpid(), **common_fields, **fields}
        file = run_files.status_folder(folder) / protocol.EVENTS
        with contextlib.suppress(OSError), file.open("a") as events:
            events.write(json.dumps(record) + "\n")
        hooks.start_hook(folder, record)

    return log_event


@contextlib.contextmanager
def collect_signals() -> Iterator[list[int]]:
    """Collects the signals that would end the supervisor in a list, so that it can clean up first."""
    received_signals: list[int] = []
    request_filter = stop_requests.RequestFilter()

    def record_signal(number: int, frame: FrameType | None) -> None:
        if number in ABORT_SIGNALS or request_filter.is_new_request(number):
            received_signals.append(number)

    numbers = [*protocol.STOPS, *protocol.WARNINGS, *ABORT_SIGNALS]
    if terminal.stops_run():
        numbers.append(terminal.NUMBER)
    previous_handlers = {number: signal.signal(number, record_signal) for number in numbers}
    try:
        yield received_signals
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def log(*texts: str) -> None:
    """Prints messages for the user; empty texts are left out."""
    for text in texts:
        if text:
            terminal.print_line(text, sys.stderr)
