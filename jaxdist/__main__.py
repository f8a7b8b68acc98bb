"""The command line: `jaxdist`, or `python -m jaxdist`."""

import os
import sys
import threading
from collections.abc import Sequence

from jaxdist.processes.supervise import children

EXIT_SECONDS = 3.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs a command, by default that of this process, and returns its exit code."""
    if arguments is None:
        children.enter_job(sys.argv[1:])
    from jaxdist.cli import (
        main as commands,  # A process of a job enters it before this slow import.
    )

    code = commands.main(arguments)
    if arguments is None:
        _end_despite_stalled_loader(code)
    return code


def _end_despite_stalled_loader(code: int) -> None:
    """A run that stops leaves a stalled loader behind, and Python would wait for the threads of its pool."""
    if any(thread.name == "jaxdist-prefetch" for thread in threading.enumerate()):
        sys.stdout.flush()
        timer = threading.Timer(EXIT_SECONDS, os._exit, [code])
        timer.daemon = True
        timer.start()


if __name__ == "__main__":
    sys.exit(main())
