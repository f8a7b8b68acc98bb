"""Parsers for command-line arguments that need more than tyro's own types."""

import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tyro.constructors import PrimitiveConstructorSpec

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.processes.supervise import schedulers
from jaxdist.storage import home, paths


def _local_folder(text: str) -> Path:
    """Parses the path of a local folder.

    >>> _local_folder("gs://bucket/run")
    Traceback (most recent call last):
      ...
    jaxdist.Refused: gs://bucket/run is a URL: expected a local path; only train, status, eval, ...
    """
    if "://" in text:
        raise Refused(
            f"{text} is a URL: expected a local path; only train, status, eval, predict, export, compare, "
            "watch and check take a URL"
        )
    return paths.folder(text)


def _counts(text: str) -> tuple[int, ...]:
    """Parses numbers of workers.

    >>> _counts("256,64")
    (64, 256)
    """
    parts = text.split(",")
    if not all(part.strip().isdigit() and int(part) for part in parts):
        raise Refused(f"{text!r}: expected numbers of workers; write 64,256,1024")
    counts = sorted({int(part) for part in parts})
    limits.check(limits.WORKERS, counts[-1], "the plan")
    return tuple(counts)


def _fraction(text: str) -> float:
    """Parses a fraction of the peak FLOP rate.

    >>> _fraction("0.4")
    0.4
    """
    return _positive(text, most=1, expected="a number above 0 and at most 1; write 0.4")


def _rate(text: str) -> float:
    """Parses a bandwidth in bytes a second.

    >>> _rate("2.5e9")
    2500000000.0
    """
    expected = "a number of bytes per second above 0; write 1e9"
    return _positive(text, most=sys.float_info.max, expected=expected)


def _seconds(text: str) -> float:
    """Parses a time.

    >>> _seconds("90")
    90.0
    """
    return _positive(text, most=sys.float_info.max, expected="seconds above 0; write 90")


def _failures(text: str) -> float:
    """Parses a number of failures an hour.

    >>> _failures("0.5")
    0.5
    """
    expected = "a number of failures per hour above 0; write 0.5"
    return _positive(text, most=sys.float_info.max, expected=expected)


def _positive(text: str, *, most: float, expected: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 < value <= most:
        raise Refused(f"{text!r}: expected {expected}")
    return value


def _read_by(
    read: Callable[[str], Any], metavar: str, *, choices: tuple[str, ...] | None = None
) -> PrimitiveConstructorSpec[Any]:
    """Makes the tyro annotation of an argument type: `Annotated[Path, FOLDER_OR_URL]`."""
    return PrimitiveConstructorSpec(
        nargs=1,
        metavar=metavar,
        instance_from_str=lambda words: read(words[0]),
        is_instance=lambda value: True,
        str_from_instance=lambda value: [
            ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
        ],
        choices=choices,
    )


FILE = _read_by(home.expand_home, "PATH")
FOLDER_OR_URL = _read_by(paths.folder, "FOLDER")
# The whole list is one argument, because for the items of a tuple tyro would hide why one is rejected.
FOLDERS_OR_URLS = PrimitiveConstructorSpec(
    nargs="*",
    metavar="[FOLDER ...]",
    instance_from_str=lambda words: tuple(map(paths.folder, words)),
    is_instance=lambda value: True,
    str_from_instance=lambda value: list(map(str, value)),
)
LOCAL_FOLDER = _read_by(_local_folder, "FOLDER")
COUNTS = _read_by(_counts, "64,256,...")
FRACTION = _read_by(_fraction, "FRACTION")
RATE = _read_by(_rate, "BYTES")
SECONDS = _read_by(_seconds, "SECONDS")
FAILURES = _read_by(_failures, "FAILURES")
SITE = _read_by(str, "|".join(schedulers.SCHEDULERS), choices=tuple(schedulers.SCHEDULERS))
