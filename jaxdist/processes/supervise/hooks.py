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

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.utils import terminal

TIMEOUT_SECONDS = 60.0  # A hook is killed after this time.
SHELL_OPERATORS = {"|", "||", "&&", ";", ">", ">>"}


def check_hook(command: str) -> None:
    """Checks that a hook is a program with arguments. Shell syntax is rejected, since no shell runs it."""
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    hint = "write --on-event ./notify.sh, an executable file that reads $JAXDIST_EVENT"
    if not words or not shutil.which(words[0]):
        raise Refused(f"--on-event {command!r}: expected a program and its arguments; {hint}")
    has_shell_syntax = not SHELL_OPERATORS.isdisjoint(words) or "$" in command
    if has_shell_syntax and "-c" not in words:
        raise Refused(f"--on-event {command!r}: no shell reads this line; {hint}")


def start_hook(folder: Path, event: Mapping[str, object]) -> None:
    """Starts the hook, if any, in the background. The launcher waits for it only before exiting.

    The event is passed in JAXDIST_RUN, JAXDIST_EVENT, JAXDIST_CAUSE and JAXDIST_STEP, to rule out command
    injection.
    """
    command = os.environ.get(protocol.HOOK)
    name = event["event"]
    if not command or name == "stopping":
        return
    if name == "start":
        if not event["restarts"]:
            return
        name = "restart"

    fields = {
        "RUN": folder,
        "EVENT": name,
        "CAUSE": event.get("cause", ""),
        "STEP": event.get("step", ""),
    }
    variables = {f"JAXDIST_{key}": str(value).replace("\0", "") for key, value in fields.items()}
    environment = {**os.environ, **variables}
    threading.Thread(target=_run_hook, args=(command, environment), name="hook").start()


def _run_hook(command: str, environment: dict[str, str]) -> None:
    problem = _run_program(shlex.split(command), environment)
    if problem:
        terminal.print_line(f"jaxdist launch: the program of --on-event {problem}", sys.stderr)


def _run_program(words: list[str], environment: dict[str, str]) -> str:
    """Runs a program; returns what went wrong, if anything."""
    try:
        process = subprocess.Popen(
            words, env=environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
    except OSError as error:
        return f"did not start: {error.strerror}"
    try:
        code = process.wait(TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return f"was killed after {TIMEOUT_SECONDS:.0f} s"
    return f"ended with code {code}" if code else ""
