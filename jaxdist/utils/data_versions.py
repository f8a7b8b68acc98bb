"""The version of the rules that choose a task's files and held-out examples, which a run keeps for life.

Version 1 is that of the releases up to 0.4. Wherever it gives other data, a reader asks `keeps_fault`.
"""

import contextlib
import contextvars
import os
from collections.abc import Iterator

from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

FIRST = 1
NEWEST = 2
VARIABLE = "JAXDIST_DATA_VERSION"

_version = contextvars.ContextVar[int | None]("data_version", default=None)
_corrections = contextvars.ContextVar[list[str]]("corrections")


def get_version() -> int:
    """The version with which data are read now."""
    version = _version.get() or os.environ.get(VARIABLE) or NEWEST
    if str(version) not in (str(FIRST), str(NEWEST)):
        raise Refused(f"{VARIABLE}={version}: expected {FIRST} or {NEWEST}; unset it")
    return int(version)


@contextlib.contextmanager
def use_version(version: int | None) -> Iterator[int]:
    """Reads the data of a block with a version, which it yields. None means that of a new run."""
    token = _version.set(version)
    try:
        yield get_version()
    finally:
        _version.reset(token)


def keeps_fault(fault: str) -> bool:
    """Whether to repeat a fault of the first version, with a warning. Ask only if it affects these data."""
    if get_version() == FIRST:
        warn(f"this run keeps its data as jaxdist 0.4 read them: {fault}; a new run corrects that")
        return True
    _corrections.get([]).append(fault)
    return False


@contextlib.contextmanager
def record_corrections() -> Iterator[list[str]]:
    """Yields a list that collects the faults of the first version that the block has avoided."""
    corrections: list[str] = []
    token = _corrections.set(corrections)
    try:
        yield corrections
    finally:
        _corrections.reset(token)
