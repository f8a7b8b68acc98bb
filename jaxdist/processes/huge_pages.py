"""Huge pages for the memory of steps on CPUs.

An XLA program takes its temporary memory from malloc at every call. Linux maps each 4 kB page of a large
block at its first use, which slows down steps with large temporary arrays.
Where transparent huge pages are set to `madvise`, glibc asks for them if a variable says so when the process
starts. A malloc that never returns memory would need a single arena, which slows down models with many small
blocks.
"""

import os
import sys
from pathlib import Path

ENABLED = Path("/sys/kernel/mm/transparent_hugepage/enabled")
VARIABLE = "GLIBC_TUNABLES"
TUNABLE = "glibc.malloc.hugetlb"


def restart_with_huge_pages() -> None:
    """Re-executes this process with huge pages enabled, if the system provides them only on request.

    The process keeps its id. If something else runs the program in its own process, as a debugger does,
    nothing happens.
    """
    tunables = os.environ.get(VARIABLE, "")
    arguments = sys.orig_argv[1:]
    is_main_program = arguments in (sys.argv, ["-m", "jaxdist", *sys.argv[1:]])
    if not is_main_program or not _must_be_requested():
        return
    os.environ[VARIABLE] = ":".join(filter(None, (tunables, f"{TUNABLE}=1")))
    os.execv(sys.executable, [sys.executable, *arguments])


def _must_be_requested() -> bool:
    """Whether programs must ask for transparent huge pages, and glibc has not been told whether to do so."""
    if TUNABLE in os.environ.get(VARIABLE, ""):
        return False
    try:
        return "[madvise]" in ENABLED.read_text("ascii")
    except OSError:  # Only Linux has this file.
        return False
