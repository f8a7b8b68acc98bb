"""The version of the rules that choose a task's files and held-out examples, which a run keeps for life.

Wherever an earlier version gives other data, a reader asks `keeps_fault`.
"""

import contextlib
import contextvars
import os
from collections.abc import Iterator

from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

FIRST = 1
NEWEST = 4
# The last release that began its runs with each earlier version.
RELEASES = {1: "0.4", 2: "0.5", 3: "0.7"}
VERSIONS = (*RELEASES, NEWEST)
VARIABLE = "JAXDIST_DATA_VERSION"

_version = contextvars.ContextVar[int | None]("data_version", default=None)
_corrections = contextvars.ContextVar[list[int]]("corrections")


def get_version() -> int:
    """The version with which data are read now."""
    version = _version.get() or os.environ.get(VARIABLE) or NEWEST
    if str(version) not in map(str, VERSIONS):
        raise Refused(f"{VARIABLE}={version}: expected {FIRST} to {NEWEST}; unset it")
    return int(version)


@contextlib.contextmanager
def use_version(version: int | None) -> Iterator[int]:
    """Reads the data of a block with a version, which it yields. None means that of a new run."""
    token = _version.set(version)
    try:
        yield get_version()
    finally:
        _version.reset(token)


def keeps_fault(fault: str, *, corrected_in: int = 2) -> bool:
    """Whether to repeat a fault of an earlier version, with a warning. Ask only if it affects these data."""
    version = get_version()
    if version < corrected_in:
        warn(
            f"this run keeps its data as jaxdist {RELEASES[version]} read them: {fault}; a new run corrects "
            "that"
        )
        return True
    _corrections.get([]).append(corrected_in)
    return False


def refuse_new_run(fault: str, fix: str, *, corrected_in: int = 4) -> None:
    """Rejects data that earlier versions have accepted. A run of those keeps them, with a warning."""
    if not keeps_fault(fault, corrected_in=corrected_in):
        raise Refused(f"{fault}; {fix}")


@contextlib.contextmanager
def record_corrections() -> Iterator[list[int]]:
    """Yields a list that collects `corrected_in` of each fault that the block has avoided."""
    corrections: list[int] = []
    token = _corrections.set(corrections)
    try:
        yield corrections
    finally:
        _corrections.reset(token)
