"""Finds out why an attempt of a job ended, and whether a restart may help."""

import contextlib
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from jaxdist import limits
from jaxdist.processes.lifecycle import exits, heartbeats, protocol
from jaxdist.processes.supervise import children, liveness

STACKS_SECONDS = 0.5  # the time a process gets to print its stacks
# The time that the other processes get to report the same refusal. After other errors nobody waits for them:
# they would only report the lost process.
REFUSAL_SECONDS = 5.0
LOOK_SECONDS = 0.05


class Process(Protocol):
    """A process of a job, on any host."""

    def poll(self) -> int | None:
        """The exit code, which is -n after signal n, or None while the process runs."""
        ...


class AttemptEnd(NamedTuple):
    """How one attempt of a job ended.

    Attributes:
      code: the exit code for the user; 0: all processes succeeded.
      cause: which process failed and why, in a few words.
      again: whether a restart may help.
      shown: text to print last, such as a traceback, each line tagged with its process.
      same: identifies the error. If two attempts in a row have the same value, there is no restart.
      stopped: whether the run was asked to stop before its last step.
      process: the process that failed first; None if it is unknown or none failed.
    """

    code: int
    cause: str
    again: bool
    shown: str = ""
    same: Any = None
    stopped: bool = False
    process: int | None = None


def of_done(errors: Path, came: list[int]) -> AttemptEnd:
    """Diagnoses an attempt whose processes all exited with 0: the run is done, or was asked to stop."""
    try:
        step = int((errors / protocol.STOPPED).read_text())
    except (OSError, ValueError):
        return AttemptEnd(0, "done", False)
    cause = f"stopped and saved step {step}" if step else "stopped before the first step"
    if came:
        return AttemptEnd(0, cause, False, stopped=True)
    # The signal did not come through the supervisor, so the user is told that the run is not finished.
    cause += ", by a signal to one of the processes"
    shown = f"jaxdist launch: {cause}; run the same command again to continue"
    return AttemptEnd(0, cause, False, shown, stopped=True)


def of_frozen(child: children.Child, silent: liveness.Frozen) -> AttemptEnd:
    """Diagnoses an attempt with a frozen process, which first dumps its stacks unless it is suspended."""
    # A process that ended with code 0, as by os._exit(0), is not frozen, but the others wait for it.
    if (code := child.poll()) is not None:
        place = heartbeats.position(silent.phase, silent.step)
        cause = f"process {silent.process} ended with code {code} {place}, before the others"
        return AttemptEnd(protocol.FAILED, cause, False, f"jaxdist launch: {cause}")
    stopped = liveness.is_stopped(child.pid)
    if not stopped:
        child.send_signal(protocol.STACKS)
        time.sleep(STACKS_SECONDS)
    why = "stopped by a signal" if stopped else "see the stacks above"
    where = (
        f"last seen in phase {silent.phase} of step {silent.step}" if silent.phase else "never seen"
    )
    since = f"no sign of life for {silent.seconds:.0f} s"
    cause = f"process {silent.process} is frozen, {where}: {since}, {why}"
    return AttemptEnd(protocol.RESTART, cause, True, process=silent.process)


def of_failed(
    started: Sequence[Process],
    codes: list[int | None],
    errors: Path,
    came: list[int],
) -> AttemptEnd:
    """Diagnoses an attempt in which a process failed, and picks the root cause among the failures."""
    reported = _reported(errors)
    # JAX aborts a process when another one is lost, so SIGABRT is the cause only if there is no other.
    bad = sorted(
        [(process, code) for process, code in enumerate(codes) if code],
        key=lambda end: end[1] == -signal.SIGABRT,
    )
    killed = [(p, -c) for p, c in bad if c < 0 and -c != signal.SIGABRT]
    if came and killed:
        return AttemptEnd(128 + came[0], "stopped before it could save", False)
    if killed:
        process, number = killed[0]
        cause = f"process {process} died of {signal.Signals(number).name}"
        return AttemptEnd(128 + number, cause, True, process=process)
    # Errors reported after the first one may be its consequences.
    first = reported[0]["code"] if reported else bad[0][1]
    # Without a report, exit code 1 is Python's own and may mean any error.
    if first in protocol.REFUSED and (reported or first != protocol.NOT_FINITE):
        until = time.monotonic() + REFUSAL_SECONDS
        while time.monotonic() < until and any(child.poll() is None for child in started):
            time.sleep(LOOK_SECONDS)
        return _refused(first, errors)
    if reported:
        error = reported[0]
        where = f"{error['type']} in phase {error['phase']} of step {error['step']}"
        cause = f"process {error['process']}: {where}"
        same = error["type"], error["message"], error["phase"], error["step"]
        shown, process = exits.tagged(error), error["process"]
        return AttemptEnd(error["code"], cause, True, shown, same, process=process)
    process, code = bad[0]
    if code < 0:
        cause = f"process {process} died of {signal.Signals(-code).name}"
        return AttemptEnd(128 - code, cause, True, process=process)
    stuck = " (stuck, see the stacks above)" if code == protocol.RESTART else ""
    return AttemptEnd(
        code, f"process {process} ended with code {code}{stuck}", True, process=process
    )


def _refused(code: int, errors: Path) -> AttemptEnd:
    """Diagnoses an attempt that ended with a refusal. Each distinct message is shown once."""
    refused = [error for error in _reported(errors) if error["code"] in protocol.REFUSED]
    sentences = {error["message"]: error for error in reversed(refused)}
    lines = [exits.refusal(error) for error in reversed(sentences.values())]
    cause = f"refused: {' '.join(refused[0]['message'].split())}" if refused else "refused"
    return AttemptEnd(code, cause, False, "\n".join(lines))


def _reported(errors: Path) -> list[dict[str, Any]]:
    """The error reports of the processes, the earliest first."""
    return sorted(map(_read, errors.glob("*.json")), key=lambda error: error["time"])


def _read(file: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):
        return limits.parsed_json(file.read_bytes(), file)
    unknown = {"type": "an error", "message": "", "phase": "?", "step": 0, "traceback": "(lost)"}
    return {"process": int(file.stem), "time": time.time(), "code": protocol.FAILED, **unknown}
