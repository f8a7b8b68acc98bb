"""A temporary folder that is removed however its process ends, even by SIGKILL."""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from jaxdist.errors import Refused

# Blocks until it gets a byte or its input ends: the kernel closes the pipe when the parent process ends.
REMOVER_PROGRAM = (
    "import shutil, sys; sys.stdin.read(1); shutil.rmtree(sys.argv[1], ignore_errors=True)"
)


@contextlib.contextmanager
def create_folder() -> Iterator[Path]:
    """Creates a temporary folder for the `with` block.

    A child process removes the folder. It has its own session, so that a signal to this process or its
    group does not end it. If the host goes down, the folder stays.

    Raises:
      Refused: this process may write to no temporary folder, as in a container whose disk is read-only.

    Example:
      >>> with create_folder() as path:
      ...     path.is_dir()
      True
      >>> path.exists()
      False
    """
    try:
        tempfile.gettempdir()
    except FileNotFoundError as error:
        raise Refused(
            f"{error.strerror}: set TMPDIR to a folder on a disk with free space"
        ) from None
    with tempfile.TemporaryDirectory(prefix="jaxdist-", ignore_cleanup_errors=True) as path:
        remover = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", REMOVER_PROGRAM, path],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield Path(path)
        finally:
            remover.communicate(b".")  # A forked process may keep the pipe open.
