"""The command line: `jaxdist`, or `python -m jaxdist`."""

import sys
from collections.abc import Sequence

from jaxdist.cli import accelerators, fork_server
from jaxdist.processes import huge_pages

# Commands that train or evaluate, themselves or in processes that they start.
COMPUTING = {"train", "launch", "sweep", "eval"}


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs a command, by default that of this process, and returns its exit code."""
    if arguments is None:
        if COMPUTING.intersection(sys.argv[1:2]) and not accelerators.will_use_accelerators():
            huge_pages.restart_with_huge_pages()
        fork_server.serve()
    from jaxdist.cli import main as commands  # This import takes longer than the restart.

    return commands.main(arguments)


if __name__ == "__main__":
    sys.exit(main())
