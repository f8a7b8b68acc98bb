"""Finds out why an attempt of a job ended, and whether a restart may help."""

import contextlib
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from jaxdist import limits
from jaxdist.processes.lifecycle import exits, heartbeats, protocol
from jaxdist.processes.lifecycle.exits import ErrorReport
from jaxdist.processes.supervise import children, liveness

# The type, the message, the phase and the step of an error.
ErrorKey = tuple[str, str, str, int]

STACKS_SECONDS = 0.5  # The time that a process gets to print its stacks.
# The time that the other processes get to report the same refusal. After other errors nobody waits for them:
# they would only report the lost process.
REFUSAL_SECONDS = 5.0
POLL_SECONDS = 0.05


class Process(Protocol):
    """A process of a job, on any host."""

    def poll(self) -> int | None:
        """The exit code, which is -n after signal n, or None while the process runs."""
        ...


class AttemptEnd(NamedTuple):
    """How one attempt of a job ended.

    Launchers of an elastic job send it to each other as a list, so the order of the fields must stay.

    Attributes:
      code: that of the first failure, or 0 if all processes succeeded.
      cause: which process failed and why, in a few words.
      may_restart: whether a restart may help.
      details: text to print last, such as a traceback, each line tagged with its process.
      error_key: identifies the error. If two attempts in a row have the same value, there is no restart.
      stopped: whether the run was asked to stop before its last step.
      process: the process that failed first; None if it is unknown or none failed.
    """

    code: int
    cause: str
    may_restart: bool
    details: str = ""
    error_key: ErrorKey | None = None
    stopped: bool = False
    process: int | None = None

    @property
    def exit_code(self) -> int:
        """The exit code of the launcher, by which a stopped run is no success."""
        return protocol.RESTART if self.stopped else self.code


def diagnose_clean_exit(errors_folder: Path, received_signals: list[int]) -> AttemptEnd:
    """Diagnoses an attempt whose processes all exited with 0: the run is done, or was asked to stop."""
    try:
        step = int((errors_folder / protocol.STOPPED).read_text())
    except OSError, ValueError:
        return AttemptEnd(0, "done", may_restart=False)

    cause = f"stopped and saved step {step}" if step else "stopped before the first step"
    if received_signals:
        return AttemptEnd(0, cause, may_restart=False, stopped=True)

    # The signal did not come through the supervisor, so the user is told that the run is not finished.
    cause += ", by a signal to one of the processes"
    details = f"jaxdist launch: {cause}; to continue, run the same command, without any overwrite"
    return AttemptEnd(0, cause, may_restart=False, details=details, stopped=True)


def diagnose_freeze(child: children.Child, frozen: liveness.Frozen) -> AttemptEnd:
    """Diagnoses an attempt with a frozen process, which first dumps its stacks unless it is suspended."""
    # A process that ended with code 0, as by os._exit(0), is not frozen, but the others wait for it.
    code = child.poll()
    if code is not None:
        position = heartbeats.describe_position(frozen.phase, frozen.step)
        cause = f"process {frozen.process} ended with code {code} {position}, before the others"
        return AttemptEnd(
            protocol.FAILED, cause, may_restart=False, details=f"jaxdist launch: {cause}"
        )

    if liveness.is_stopped(child.pid):
        explanation = "stopped by a signal"
    else:
        child.send_signal(protocol.STACKS)
        time.sleep(STACKS_SECONDS)
        explanation = "see the stacks above"

    position = "never seen"
    if frozen.phase:
        position = f"last seen in phase {frozen.phase} of step {frozen.step}"
    cause = (
        f"process {frozen.process} is frozen, {position}: "
        f"no sign of life for {frozen.seconds:.0f} s, {explanation}"
    )
    return AttemptEnd(protocol.RESTART, cause, may_restart=True, process=frozen.process)


def diagnose_failure(
    processes: Sequence[Process],
    exit_codes: list[int | None],
    errors_folder: Path,
    received_signals: list[int],
) -> AttemptEnd:
    """Diagnoses an attempt in which a process failed, and picks the root cause among the failures."""
    reports = _read_reports(errors_folder)
    failures = [(process, code) for process, code in enumerate(exit_codes) if code]
    # JAX aborts a process when another one is lost, so SIGABRT is the cause only if there is no other.
    own_failures = [(process, code) for process, code in failures if code != -signal.SIGABRT]

    for process, code in own_failures:
        was_killed = code < 0
        if was_killed and received_signals:
            return diagnose_interrupt(received_signals[0], "stopped before it could save")
        if was_killed:
            return _diagnose_exit_code(process, code)

    if reports:
        first_report = reports[0]  # Later errors may be its consequences.
        if first_report["code"] in protocol.REFUSED:
            return _diagnose_refusal(first_report["code"], processes, errors_folder)
        return _diagnose_error(first_report)

    process, code = (own_failures or failures)[0]
    # Without a report, exit code 1 is Python's own and may mean any error.
    if code in protocol.REFUSED and code != protocol.NOT_FINITE:
        return _diagnose_refusal(code, processes, errors_folder)
    return _diagnose_exit_code(process, code)


def diagnose_interrupt(signal_number: int, cause: str) -> AttemptEnd:
    """Diagnoses an attempt that a signal to the supervisor has ended without a checkpoint."""
    return AttemptEnd(protocol.signal_exit_code(signal_number), cause, may_restart=False)


def _diagnose_error(report: ErrorReport) -> AttemptEnd:
    position = f"in phase {report['phase']} of step {report['step']}"
    return AttemptEnd(
        code=report["code"],
        cause=f"process {report['process']}: {report['type']} {position}",
        may_restart=True,
        details=exits.format_error(report),
        error_key=(report["type"], report["message"], report["phase"], report["step"]),
        process=report["process"],
    )


def _diagnose_exit_code(process: int, code: int) -> AttemptEnd:
    if code < 0:
        cause = f"process {process} died of {_name_signal(-code)}"
        return AttemptEnd(
            protocol.signal_exit_code(-code), cause, may_restart=True, process=process
        )

    cause = f"process {process} ended with code {code}"
    if code == protocol.RESTART:
        cause += " (stuck, see the stacks above)"
    return AttemptEnd(code, cause, may_restart=True, process=process)


def _name_signal(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # Most real-time signals have no name.
        return f"signal {number}"


def _diagnose_refusal(code: int, processes: Sequence[Process], errors_folder: Path) -> AttemptEnd:
    """Waits for the refusals of the other processes too, and shows each distinct message once."""
    deadline = time.monotonic() + REFUSAL_SECONDS
    while time.monotonic() < deadline and any(process.poll() is None for process in processes):
        time.sleep(POLL_SECONDS)

    refusals = [
        report for report in _read_reports(errors_folder) if report["code"] in protocol.REFUSED
    ]
    earliest_by_message = {report["message"]: report for report in reversed(refusals)}
    lines = [exits.format_refusal(report) for report in reversed(earliest_by_message.values())]

    cause = "refused"
    if refusals:
        cause += f": {' '.join(refusals[0]['message'].split())}"
    return AttemptEnd(code, cause, may_restart=False, details="\n".join(lines))


def _read_reports(errors_folder: Path) -> list[ErrorReport]:
    """The error reports of the processes, the earliest first."""
    return sorted(
        map(_read_report, errors_folder.glob("*.json")), key=lambda report: report["time"]
    )


def _read_report(file: Path) -> ErrorReport:
    """Reads an error report. A damaged one still shows that its process has failed."""
    with contextlib.suppress(OSError, ValueError):
        return limits.parsed_json(file.read_bytes(), file)
    return dict(
        process=int(file.stem),
        time=time.time(),
        phase="?",
        step=0,
        code=protocol.FAILED,
        type="an error",
        message="",
        traceback="(lost)",
    )
