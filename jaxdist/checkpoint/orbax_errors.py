"""Silences the noise that Orbax and TensorStore print after a failed save or read, and keeps the error."""

import contextlib
import logging
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from jaxdist import error_texts

# All arrays are written at the same time. If the disk is full, Orbax raises the first error and closes its
# event loop. Its threads log that error, asyncio logs the errors of the other writes, and TensorStore prints
# for each write that the loop is closed. This makes hundreds of lines, some of them after the program's last
# line. Python also warns of writes that had not begun.
LOGGERS = "absl", "asyncio"
LIBRARY = "/orbax/checkpoint/"


def _is_unreported(record: logging.LogRecord) -> bool:
    """A logging filter that drops the errors of Orbax's saves and reads, which are raised anyway.

    An error that nobody awaited comes straight from TensorStore, without any Python frame.
    """
    if not record.exc_info or record.exc_info[1] is None:
        return True
    _, error, trace = record.exc_info
    if trace is None:
        return not error_texts.search(error_texts.TENSORSTORE, error)
    return not any(LIBRARY in frame.filename for frame in traceback.extract_tb(trace))


class _Hook(NamedTuple):
    """A `sys.unraisablehook` that leaves out closed event loops."""

    previous: Callable[[Any], Any]

    def __call__(self, unraisable: Any) -> None:
        if not error_texts.search(error_texts.CLOSED_LOOP, unraisable.exc_value):
            self.previous(unraisable)


@contextlib.contextmanager
def raised_only() -> Iterator[None]:
    """Silences duplicate error output during a save or read.

    The hook stays installed after an error, because other writes may end later.
    """
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_is_unreported)
    warnings.filterwarnings("ignore", error_texts.WRITE_NOT_BEGUN, RuntimeWarning)
    before = sys.unraisablehook
    if not isinstance(before, _Hook):
        sys.unraisablehook = _Hook(before)
    yield
    sys.unraisablehook = before
