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
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol, stop_requests, watchdog
from jaxdist.processes.supervise import children, diagnosis, gpus, hooks, liveness
from jaxdist.processes.supervise.failures import Failures, pause_seconds
from jaxdist.storage import file_lock, manifest, paths, scratch
from jaxdist.utils import terminal

LOOK_SECONDS = 0.05
# These signals stop the run at once, without saving, as a second Ctrl-C does. SIGQUIT is Ctrl-\\.
AT_ONCE = (signal.SIGQUIT, signal.SIGALRM)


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
      The exit code. It is 0 if the run is done, or has stopped and saved. Otherwise it is the code of the
      process that failed first.

    Raises:
      Refused: a count is out of range, or the folder has another supervisor.
    """
    for name, value in (("processes", processes), ("devices-per-process", devices_per_process)):
        if value < 1:
            raise Refused(f"--{name} {value}: expected a positive integer; write --{name} 2")
    if max_restarts < 0:
        raise Refused(f"--max-restarts {max_restarts}: expected 0 or more; write 3")
    gpus.share(0, processes)
    script = children.is_script(command)
    with (
        _supervisor_lock(folder) as event,
        signals_noted() as came,
        children.servers(command, devices_per_process) as server,
    ):
        restarts, counted = 0, Failures(max_restarts, newest_checkpoint(folder))
        while True:
            event("start", restarts=restarts, step=counted.step)
            end = _attempt(server, folder, processes, restarts, came, event, script=script)
            step = newest_checkpoint(folder)
            stopped = came or end.stopped
            word = "stopped" if stopped else "failed" if end.code else "done"
            event(word, cause=end.cause, step=step, restarts=restarts)
            over = end.code == 0 or came or not end.again
            why = "" if over else counted.add(end, step)
            if why and script:  # The checkpoints of a script are unknown.
                why = f"a script is restarted at most --max-restarts {max_restarts} times"
            if over or why:
                # The traceback is printed last, where users look for it.
                log(why and f"jaxdist launch: {end.cause}; given up: {why}", end.shown)
                return end.code
            pause = pause_seconds(counted.count)
            restarts += 1
            text = restart_text(restarts, None if script else step, pause)
            log(end.shown, f"jaxdist launch: {end.cause}; {text}")
            _pause(pause, came)
            if came:
                return 128 + came[0]


def restart_text(restarts: int, step: int | None, pause: float) -> str:
    """Describes the next attempt; the step is None for a script, whose checkpoints are unknown.

    >>> restart_text(2, 50, 0.5), restart_text(1, -1, 0.0), restart_text(1, None, 0.0)
    ('restart 2 from step 50 in 0.5 s', 'restart 1 from the beginning in 0.0 s', 'restart 1 in 0.0 s')
    """
    place = "" if step is None else f" from step {step}" if step >= 0 else " from the beginning"
    return f"restart {restarts}{place} in {pause:.1f} s"


def _pause(seconds: float, came: list[int]) -> None:
    """Sleeps until the time is over or a signal comes, and prints the remaining time now and then."""
    reported = now = time.monotonic()
    until = now + seconds
    while (now := time.monotonic()) < until and not came:
        if now - reported >= watchdog.QUIET_SECONDS:
            reported = now
            log(f"jaxdist launch: {until - now:.0f} s to the restart")
        time.sleep(LOOK_SECONDS)


def _attempt(
    servers: Callable[[], children.Server],
    folder: Path,
    processes: int,
    attempt: int,
    came: list[int],
    event: Callable[..., None],
    *,
    script: bool,
) -> diagnosis.AttemptEnd:
    """Starts all processes, waits for all of them or the first failure, then kills those that are left."""
    if not paths.is_remote(folder):
        with contextlib.suppress(OSError):
            (folder / protocol.ERROR).unlink()
    with scratch.folder() as errors, children.port() as port:
        server = servers()
        if not _imported(server, came):
            return diagnosis.AttemptEnd(128 + came[-1], "stopped before the first step", False)
        started = []
        try:
            for process in range(processes):
                given = children.environment(process, processes, attempt, port, str(errors))
                given |= gpus.share(process, processes)
                started.append(children.start(server, given))
            return _wait(started, folder, errors, came, event, script=script)
        finally:
            for child in started:
                child.kill()


def _imported(server: children.Server, came: list[int]) -> bool:
    """Waits until the server has imported JAX; returns False if a signal comes first."""
    reported = time.monotonic()
    while not children.ready(server):
        if came:
            return False
        if time.monotonic() - reported >= watchdog.QUIET_SECONDS:
            reported = time.monotonic()
            log("jaxdist launch: importing JAX")
    return True


def _wait(
    started: Sequence[children.Child],
    folder: Path,
    errors: Path,
    came: list[int],
    event: Callable[..., None],
    *,
    script: bool,
) -> diagnosis.AttemptEnd:
    passed = 0
    # A shorter stall timeout also shortens the time after which a silent process counts as frozen.
    stall_timeout = min(watchdog.FROZEN_SECONDS, watchdog.stall_timeout_seconds())
    watched = [] if script else [child.pid for child in started]  # a script writes no status
    look = liveness.watcher(folder, watched, seconds=stall_timeout)
    while True:
        codes = [child.poll() for child in started]
        if len(came) > passed:
            if passed or came[0] in AT_ONCE:
                return diagnosis.AttemptEnd(128 + came[-1], "stopped at once", False)
            passed = len(came)
            # JAX handles SIGTERM, and makes all processes stop at the same step. A loop that does not ask JAX
            # would continue, so a script gets Ctrl-C as it is.
            interrupted = script and came[-1] == signal.SIGINT
            for child in started:
                child.send_signal(signal.SIGINT if interrupted else signal.SIGTERM)
            name = signal.Signals(came[-1]).name
            event("stopping", cause=name)
            effect = "passed on to the script" if script else "saving, then stopping"
            log(f"jaxdist launch: {name}: {effect}; repeat the signal to stop at once")
        if all(code == 0 for code in codes):
            return diagnosis.of_done(errors, came)
        if any(codes):
            return diagnosis.of_failed(started, codes, errors, came)
        if frozen := look():
            return diagnosis.of_frozen(started[frozen.process], frozen)
        time.sleep(LOOK_SECONDS)


def newest_checkpoint(folder: Path) -> int:
    """The step of the newest complete checkpoint; -1: none."""
    return max(manifest.saved(folder / "checkpoints"), default=-1)


@contextlib.contextmanager
def _supervisor_lock(folder: Path) -> Iterator[Callable[..., None]]:
    """Locks the folder for this supervisor; yields a function that logs its events in the folder."""
    status = heartbeats.status_folder(folder)
    with file_lock.held(status / protocol.SUPERVISOR_LOCK, of=folder, used="has a supervisor:"):
        goodput.forget(folder)
        yield event_log(folder)


def event_log(folder: Path, **always: Any) -> Callable[..., None]:
    """Returns a function that logs an event of the supervisor, by its name and fields, in the run folder."""

    def event(name: str, **more: Any) -> None:
        line = {"time": time.time(), "event": name, "pid": os.getpid(), **always, **more}
        file = heartbeats.status_folder(folder) / protocol.EVENTS
        with contextlib.suppress(OSError), file.open("a") as events:
            events.write(json.dumps(line) + "\n")
        hooks.call(folder, line)

    return event


@contextlib.contextmanager
def signals_noted() -> Iterator[list[int]]:
    """Collects the signals that would end the supervisor in a list, so that it can clean up first."""
    came: list[int] = []
    asks = stop_requests.requests()

    def note(number: int, frame: Any) -> None:
        if number in AT_ONCE or asks(number):
            came.append(number)

    closed_terminal = [terminal.NUMBER] if terminal.stops_run() else []
    numbers = [*protocol.STOPS, *protocol.WARNINGS, *closed_terminal, *AT_ONCE]
    before = {number: signal.signal(number, note) for number in numbers}
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def log(*texts: str) -> None:
    """Prints messages for the user; empty texts are left out."""
    for text in texts:
        if text:
            terminal.print_line(text, sys.stderr)
