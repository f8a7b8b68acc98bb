"""Runs the command of `jaxdist launch --on-event` at each restart, alarm and end of a job."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxdist.supervise import protocol, terminal

SECONDS = 60.0  # after which a hook is killed


def call(folder: Path, event: Mapping[str, Any]) -> None:
    """Starts the hook, if there is one; the job does not wait for it, but the launcher does at its end.

    It gets JAXDIST_RUN, JAXDIST_EVENT, JAXDIST_CAUSE and JAXDIST_STEP, so that no text becomes a command.
    """
    command, name = os.environ.get(protocol.HOOK), event["event"]
    if not command or name == "stopping" or (name == "start" and not event["restarts"]):
        return
    given = {"RUN": folder, "EVENT": "restart" if name == "start" else name}
    given |= {"CAUSE": event.get("cause", ""), "STEP": event.get("step", "")}
    variables = {f"JAXDIST_{key}": str(value).replace("\0", "") for key, value in given.items()}
    threading.Thread(target=_run, args=(command, {**os.environ, **variables}), name="hook").start()


def _run(command: str, environment: dict[str, str]) -> None:
    options = {"env": environment, "stdin": subprocess.DEVNULL, "start_new_session": True}
    with subprocess.Popen(command, shell=True, **options) as process:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(SECONDS)
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
    if code := process.returncode:
        how = (
            f"was killed after {SECONDS:.0f} s"
            if code == -signal.SIGKILL
            else f"ended with code {code}"
        )
        terminal.say(f"jaxdist launch: the command of --on-event {how}", sys.stderr)
