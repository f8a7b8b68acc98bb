"""Retries requests to an object store during an outage, or while it limits their rate."""

import contextvars
import errno
import functools
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Concatenate

from jaxdist.errors import NoRoom
from jaxdist.utils import error_texts

# How long a request is repeated; a thread may set its own value. Shorter than the stall timeout of a run.
SECONDS = contextvars.ContextVar("seconds", default=300.0)
# The number of restarts of this job, as `jaxdist launch` and SLURM set it.
RESTARTS = "JAXDIST_RESTARTS"
SLURM_RESTARTS = "SLURM_RESTART_COUNT"
FIRST_PAUSE_SECONDS = 0.5
LONGEST_PAUSE_SECONDS = 5.0
# These errors come from a store that works. `NoRoom` comes from a request that was retried already.
FINAL_ERRORS = (FileNotFoundError, FileExistsError, PermissionError, NotADirectoryError, NoRoom)


def is_restarted(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether this job was restarted, in which case its URLs are valid and an error means an outage.

    >>> is_restarted({}), is_restarted({RESTARTS: "0"}), is_restarted({SLURM_RESTARTS: "1"})
    (False, False, True)
    """
    counts = (environment.get(name, "") for name in (RESTARTS, SLURM_RESTARTS))
    return any(count.isdecimal() and int(count) for count in counts)


def is_denied(error: Exception) -> bool:
    """Whether a store has denied a permission. gcsfs raises a plain OSError, as for too many requests.

    >>> is_denied(OSError("Forbidden: b/a")), is_denied(OSError("Forbidden: b/a\\nRate Limit Exceeded"))
    (True, False)
    """
    is_limit = error_texts.search(error_texts.RATE_LIMIT, str(error).partition("\n")[2])
    is_forbidden = bool(error_texts.search(error_texts.FORBIDDEN, error)) and not is_limit
    return isinstance(error, PermissionError) or (isinstance(error, OSError) and is_forbidden)


def _check_clock(error: Exception) -> None:
    """S3 rejects the signature of a host with a wrong clock, which s3fs reports as a missing permission."""
    if error_texts.search(error_texts.WRONG_CLOCK, f"{error} {error.__cause__}"):
        raise NoRoom(
            "S3 needs a clock within 15 minutes of the true time: set the clock of this host"
        ) from None


def add_retries[**Rest, Result](
    may_fail: Callable[[Path], bool], function: Callable[Concatenate[Path, Rest], Result]
) -> Callable[Concatenate[Path, Rest], Result]:
    """Wraps an idempotent function so that it is retried with exponential backoff after an error.

    Args:
      may_fail: `may_fail(path)`: whether the path is in an object store that may fail for a while.
      function: its first argument is a path.

    Raises:
      NoRoom: the function has failed for `SECONDS`, or it raised another error than an OSError.

    Example:
      >>> answers = iter([OSError("busy"), b"data"])
      >>> def read(path):
      ...     if isinstance(answer := next(answers), OSError):
      ...         raise answer
      ...     return answer
      >>> add_retries(lambda path: True, read)(Path("bucket/file"))
      b'data'
    """

    @functools.wraps(function)
    def call(path: Path, *args: Rest.args, **kwargs: Rest.kwargs) -> Result:
        deadline = time.monotonic() + SECONDS.get()
        pause = FIRST_PAUSE_SECONDS
        while True:
            try:
                return function(path, *args, **kwargs)
            except Exception as error:
                _check_clock(error)
                if isinstance(error, FINAL_ERRORS):
                    raise
                is_transient = may_fail(path)
                if is_denied(error):
                    raise PermissionError(errno.EACCES, " ".join(str(error).split())) from error
                if isinstance(error, OSError) and not is_transient:
                    raise

                # The packages of fsspec raise errors of their own.
                text = f"{type(error).__name__}: {' '.join(str(error).split())}"
                if not is_transient or time.monotonic() + pause > deadline:
                    raise NoRoom(text) from error
                if pause == FIRST_PAUSE_SECONDS:
                    notice = f"trying again for up to {SECONDS.get():.0f} s"
                    print(f"{path}: {text[:200]}; {notice}", file=sys.stderr, flush=True)
            time.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)

    return call
