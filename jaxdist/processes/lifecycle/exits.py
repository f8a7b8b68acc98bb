"""Ends a process after an error: reports the error, then exits with a code that says whether to restart.

The process exits at once, by `os._exit`. After an ordinary exception it would wait for the other processes
in JAX's shutdown, while they wait for it in their next collective, for minutes.
"""

import contextlib
import functools
import json
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from jaxdist.errors import Refused, SitesMissing
from jaxdist.processes.lifecycle import protocol, tracebacks
from jaxdist.storage import paths
from jaxdist.utils import error_texts, terminal

# Compared by name, because this package does not import JAX.
RUNTIME_ERRORS = ("JaxRuntimeError", "XlaRuntimeError")
PARSER_PACKAGES = ("tyro", "argparse")
REPORT_SECONDS = 1.0  # The time that process 0 leaves the others to report a refusal.
ROOT_CAUSE_SECONDS = 1.0
SCRIPT_CODES = (
    (KeyboardInterrupt, protocol.INTERRUPTED),
    (SitesMissing, protocol.RESTART),
    (Refused, protocol.REFUSAL),
)

# The error of a process, as it is stored for the supervisor and in error.json; see `_report_and_exit`.
ErrorReport = dict[str, Any]


@contextlib.contextmanager
def exit_on_error(
    code: Callable[[BaseException], int],
    *,
    process: Callable[[], tuple[int, int]],
    now: Callable[[], tuple[str, int]],
    folder: Path,
) -> Iterator[None]:
    """A context in which an exception is reported and ends the process.

    `sys.exit` in a config counts as an error even with code 0, because the other processes would wait for
    this one. `sys.exit` of a command line, as after `--help`, is passed on.

    Args:
      code: `code(error)` returns the exit code of an expected error; 0 for other errors, which exit with 70.
      process: `process()` returns the number of this process and the number of processes.
      now: `now()` returns the current phase and step.
      folder: the run folder, which gets the traceback and, for the first error of a job, error.json.
    """
    try:
        yield
    except SystemExit as system_exit:
        if _is_parser_exit(system_exit):
            raise
        # A non-zero number is the exit code, as in Python. Text, 0 and None count as a refusal.
        exit_code = protocol.REFUSAL
        if system_exit.code and isinstance(system_exit.code, int):
            exit_code = system_exit.code
        rank, _ = process()
        _report_and_exit(
            _add_exit_message(system_exit), code=exit_code, process=rank, at=now(), folder=folder
        )
    except BaseException as error:
        default_code = protocol.FAILED
        if isinstance(error, KeyboardInterrupt):
            default_code = protocol.INTERRUPTED
        exit_code = code(error) or default_code
        rank, _ = process()
        _report_and_exit(error, code=exit_code, process=rank, at=now(), folder=folder)


def choose_exit_code_of_script(*, has_peers: bool) -> None:
    """From now on, an exception that a script does not catch ends it with the exit code of that error."""
    if getattr(sys.excepthook, "func", None) is not _exit_after_error:
        sys.excepthook = functools.partial(_exit_after_error, sys.excepthook, has_peers=has_peers)


def raise_in_script(error: Refused) -> NoReturn:
    """Raises an error. If a site has waited in vain, a script that does not catch it asks for a restart."""
    if isinstance(error, SitesMissing):
        choose_exit_code_of_script(has_peers=False)
    raise error


def _exit_after_error(
    show: Callable[..., object],
    kind: type[BaseException],
    error: BaseException,
    frames: TracebackType | None,
    *,
    has_peers: bool,
) -> None:
    if has_peers and is_runtime_failure(error):
        # Often the cause is another lost process, and the supervisor should name that one.
        time.sleep(ROOT_CAUSE_SECONDS)
    show(kind, error, frames)

    code = next((code for cause, code in SCRIPT_CODES if isinstance(error, cause)), protocol.FAILED)
    if has_peers:
        terminal.flush(sys.stdout)
        terminal.flush(sys.stderr)
        os._exit(code)
    if code == protocol.RESTART and not hasattr(sys, "ps1"):
        sys.exit(code)


def _is_parser_exit(system_exit: SystemExit) -> bool:
    """Whether a command-line parser raised the exit, as after `--help`; it does so in every process."""
    frames = [frame for frame, _ in traceback.walk_tb(system_exit.__traceback__)]
    if not frames:
        return False
    module = frames[-1].f_globals.get("__name__", "")
    return system_exit.code in (None, 0) and module.partition(".")[0] in PARSER_PACKAGES


def _add_exit_message(system_exit: SystemExit) -> SystemExit:
    """Gives an exit a message: the text passed to `sys.exit`, or else the line that called it."""
    if not isinstance(system_exit.code, int | None):
        return system_exit
    frames = traceback.extract_tb(system_exit.__traceback__)
    location = f"{frames[-1].filename}:{frames[-1].lineno}"
    text = f"{location} ended with exit code {system_exit.code or 0}"
    if not system_exit.code:
        text += " before the run was done: raise an error instead, or return"
    return SystemExit(text).with_traceback(system_exit.__traceback__)


def _report_and_exit(
    error: BaseException, *, code: int, process: int, at: tuple[str, int], folder: Path
) -> NoReturn:
    text = tracebacks.format_redacted(error)
    phase, step = at
    report = {
        "process": process,
        "time": time.time(),
        "phase": phase,
        "step": step,
        "code": code,
        "type": type(error).__name__,
        "message": tracebacks.redact_secrets(str(error)),
        "traceback": text,
    }

    is_reported = False
    if is_supervised():
        report_file = Path(os.environ[protocol.ERRORS_FOLDER], protocol.process_file_name(process))
        is_reported = _write_first_report(report_file, report)

    if code not in protocol.REFUSED:
        shared_folder = _find_shared_folder(folder)
        if shared_folder and shared_folder.is_dir():
            _write_first_report(shared_folder / protocol.ERROR, report)
        tracebacks.save_traceback(folder, text, process=process, at=at)
        if not is_supervised():
            print(format_error(report), file=sys.stderr)
    elif not is_reported:
        # The supervisor did not get the report, so it cannot print it.
        print(format_refusal(report), file=sys.stderr)

    sys.stdout.flush()  # os._exit does not flush.
    sys.stderr.flush()
    if code in protocol.REFUSED and process == 0:
        # Process 0 runs the coordinator, whose end also ends the others. Give them time to report first.
        time.sleep(REPORT_SECONDS)
    os._exit(code)


@contextlib.contextmanager
def record_refusal(code: Callable[[BaseException], int], folder: Path) -> Iterator[None]:
    """A context that records a refusal in the run folder (`protocol.REFUSED_FILE`) and re-raises it.

    Args:
      code: see `exit_on_error`.
      folder: the run folder.
    """
    try:
        yield
    except Exception as error:
        exit_code = code(error)
        if exit_code not in protocol.REFUSED:
            raise
        shared_folder = _find_shared_folder(folder)
        # After the failure of another process, a refusal may be its consequence.
        if shared_folder and not (shared_folder / protocol.ERROR).exists():
            mark_final(folder, exit_code)
        raise


def mark_final(folder: Path, code: int) -> None:
    """Tells the scheduler that a restart would not help after this exit code (`protocol.REFUSED_FILE`)."""
    if not has_scheduler():
        return
    shared_folder = _find_shared_folder(folder)
    if shared_folder:
        with contextlib.suppress(OSError):
            (shared_folder / protocol.STATUS / f"{protocol.REFUSED_FILE}{code}").touch()


def _find_shared_folder(folder: Path) -> Path | None:
    """The folder that all hosts share: the run folder or, for object storage, the SLURM job's, if any."""
    if not paths.is_remote(folder):
        return folder
    job_folder = os.environ.get(protocol.JOB_FOLDER)
    return Path(job_folder) if job_folder else None


def is_runtime_failure(error: BaseException) -> bool:
    """Whether an error comes from JAX's runtime, so that a restart may help.

    Examples are a lost process, a timeout in a collective and an exception in a host callback. JAX raises
    some of them as ValueError and removes its own frames from the traceback, so they are recognized by the
    error class at the start of their message.

    >>> is_runtime_failure(ValueError("INTERNAL: CpuCallback error calling callback: ..."))
    True
    >>> is_runtime_failure(ValueError("UNKNOWN: Gloo AllReduce failed: Connection closed by peer"))
    True
    >>> is_runtime_failure(ValueError("math domain error")), is_runtime_failure(KeyError("INTERNAL: x"))
    (False, False)
    """
    has_runtime_type = type(error) is ValueError or type(error).__name__ in RUNTIME_ERRORS
    return has_runtime_type and bool(error_texts.search(error_texts.RUNTIME_FAILURE, error))


def is_supervised() -> bool:
    """Whether `jaxdist launch` started this process; it then prints the error."""
    return bool(os.environ.get(protocol.ERRORS_FOLDER))


def has_scheduler() -> bool:
    """Whether a scheduler, not `jaxdist launch`, restarts this job by its exit code."""
    return bool(os.environ.get(protocol.RESTARTER)) and not is_supervised()


def record_stop(step: int) -> int:
    """Records that the run stopped on request after saving `step`, and returns the exit code to use.

    `jaxdist launch` learns from a file that the run was stopped. It does not restart the run, and exits with
    `RESTART` in place of its processes.
    """
    if not is_supervised():
        return protocol.RESTART
    with contextlib.suppress(OSError):
        Path(os.environ[protocol.ERRORS_FOLDER], protocol.STOPPED).write_text(str(step))
    return 0


def format_error(report: ErrorReport) -> str:
    """Formats an error; each line starts with the process that raised it.

    >>> print(format_error({"process": 1, "phase": "data", "step": 7, "traceback": "KeyError: 'x'"}))
    [process 1] failed in phase data of step 7
    [process 1] KeyError: 'x'
    """
    header = f"failed in phase {report['phase']} of step {report['step']}"
    lines = [header, *report["traceback"].rstrip().split("\n")]
    return "\n".join(f"[process {report['process']}] {line}" for line in lines)


def format_refusal(report: ErrorReport) -> str:
    """Formats a refusal as one line.

    >>> format_refusal({"process": 1, "message": "no data\\non this host"})
    '[process 1] no data on this host'
    """
    name = f"[process {report['process']}]" if report["process"] else "jaxdist:"
    return f"{name} {' '.join(report['message'].split())}"


def _write_first_report(file: Path, report: ErrorReport) -> bool:
    """Writes the report unless the file exists, so that the first error is kept; returns whether it did."""
    with contextlib.suppress(OSError), file.open("x", encoding="utf-8") as handle:
        json.dump(report, handle, indent=1)
        return True
    return False
