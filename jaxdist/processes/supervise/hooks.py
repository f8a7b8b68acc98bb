"""Runs the program of `jaxdist launch --on-event` at each restart, alarm and end of a job."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.utils import terminal

SECONDS = 60.0  # A hook is killed after this time.


def check(command: str) -> None:
    """Checks that a hook is a program with arguments. Shell syntax is rejected, since no shell runs it."""
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    cure = "write --on-event ./notify.sh, an executable file that reads $JAXDIST_EVENT"
    if not words or not shutil.which(words[0]):
        raise Refused(f"--on-event {command!r}: expected a program and its arguments; {cure}")
    of_shell = {"|", "||", "&&", ";", ">", ">>"}.intersection(words) or "$" in command
    if of_shell and "-c" not in words:
        raise Refused(f"--on-event {command!r}: no shell reads this line; {cure}")


def call(folder: Path, event: Mapping[str, Any]) -> None:
    """Starts the hook, if any, in the background. The launcher waits for it only before exiting.

    The event is passed in JAXDIST_RUN, JAXDIST_EVENT, JAXDIST_CAUSE and JAXDIST_STEP, to rule out command
    injection.
    """
    command, name = os.environ.get(protocol.HOOK), event["event"]
    if not command or name == "stopping" or (name == "start" and not event["restarts"]):
        return
    given = {"RUN": folder, "EVENT": "restart" if name == "start" else name}
    given |= {"CAUSE": event.get("cause", ""), "STEP": event.get("step", "")}
    variables = {f"JAXDIST_{key}": str(value).replace("\0", "") for key, value in given.items()}
    threading.Thread(target=_run, args=(command, {**os.environ, **variables}), name="hook").start()


def _run(command: str, environment: dict[str, str]) -> None:
    if trouble := _trouble(shlex.split(command), environment):
        terminal.print_line(f"jaxdist launch: the program of --on-event {trouble}", sys.stderr)


def _trouble(words: list[str], environment: dict[str, str]) -> str:
    """Runs a program; returns what went wrong, if anything."""
    try:
        process = subprocess.Popen(
            words, env=environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
    except OSError as error:
        return f"did not start: {error.strerror}"
    try:
        return f"ended with code {code}" if (code := process.wait(SECONDS)) else ""
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return f"was killed after {SECONDS:.0f} s"
