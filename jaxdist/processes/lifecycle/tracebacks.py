"""Saves tracebacks of unexpected errors in the run folder: only the newest, and without secrets."""

import contextlib
import os
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from jaxdist.errors import SitesMissing
from jaxdist.storage import paths
from jaxdist.utils.credentials import conceal_text

ERRORS = "errors"
MAX_TRACEBACKS = 20  # The number of tracebacks that are kept.
SHORTEST_SECRET = 6  # Shorter values occur in ordinary words, and are not redacted.
SECRET_WORDS = ("KEY", "TOKEN", "SECRET", "PASSW", "CREDENTIAL")


@contextlib.contextmanager
def save_on_error(
    folder: Path,
    *,
    code: Callable[[BaseException], int],
    codes: tuple[int, ...],
    now: Callable[[], tuple[str, int]] = lambda: ("", 0),
) -> Iterator[None]:
    """Saves the traceback of an unexpected error in the run folder, and raises the error again.

    Args:
      folder: the run folder; if it does not exist, nothing is written.
      code: `code(error)` returns the exit code of an expected error, else 0.
      codes: exit codes of errors whose traceback is not saved.
      now: `now()` returns the current phase and step.
    """
    try:
        yield
    except Exception as error:
        if code(error) not in codes and not isinstance(error, SitesMissing):
            save_traceback(folder, format_redacted(error), process=0, at=now())
        raise


def format_redacted(error: BaseException) -> str:
    """Formats the traceback of an error, without secrets."""
    return redact_secrets("".join(traceback.format_exception(error)))


def save_traceback(folder: Path, text: str, *, process: int, at: tuple[str, int] = ("", 0)) -> None:
    """Writes a traceback to `errors/<process>-<time>.txt` in the run folder, and deletes the oldest ones.

    Failures to write are ignored, so that they do not hide the error itself.

    Args:
      folder: the run folder; if it does not exist, nothing is written.
      text: the traceback, from `format_redacted`.
      process: number of the process.
      at: phase and step of the error.
    """
    now = time.time()
    milliseconds = int(now % 1 * 1000)
    timestamp = f"{time.strftime('%Y%m%dT%H%M%S', time.gmtime(now))}.{milliseconds:03d}Z"

    phase, step = at
    header = f"process {process}, {timestamp}"
    if phase:
        header += f", in phase {phase} of step {step}"

    with contextlib.suppress(OSError):
        if not paths.children(folder):
            return
        paths.make(folder / ERRORS)
        paths.write(folder / ERRORS / f"{process}-{timestamp}.txt", f"{header}\n{text}")
        _delete_old_tracebacks(folder / ERRORS)


def _delete_old_tracebacks(folder: Path) -> None:
    files = [file for file in paths.children(folder) if file.name.endswith(".txt")]
    files.sort(key=lambda file: file.name.partition("-")[2])  # The time follows the process.
    for file in files[:-MAX_TRACEBACKS]:
        file.unlink(missing_ok=True)


def redact_secrets(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Replaces the values of environment variables that look like secrets by their names, and hides others.

    >>> redact_secrets("no access with s3cr3t-7", {"MY_API_KEY": "s3cr3t-7", "HOME": "access"})
    'no access with [MY_API_KEY]'
    """
    for name, value in environment.items():
        if len(value) >= SHORTEST_SECRET and any(word in name.upper() for word in SECRET_WORDS):
            text = text.replace(value, f"[{name}]")
    return conceal_text(text)
