"""Keeps other libraries from repeating errors that a command reports in one line.

A command owns its process. In a script or a notebook, jaxdist leaves loggers and hooks alone.
"""

import logging
import sys
import traceback
import warnings
from typing import Any

from jaxdist.utils import compat, error_texts

ORBAX_FOLDER = "/orbax/checkpoint/"


def install_filters() -> None:
    """Filters these reports until the process ends, because some arrive after the command's last line."""
    logging.getLogger(compat.BACKEND_LOGGER).addFilter(_shorten_traceback)
    logging.getLogger("gcsfs").addFilter(_has_no_traceback)

    # If the disk is full, Orbax raises the error of one array and closes its event loop. Its threads,
    # asyncio, TensorStore and Python then report each of the other writes, in hundreds of lines.
    for name in ("absl", "asyncio"):
        logging.getLogger(name).addFilter(_is_not_of_checkpoint)
    warnings.filterwarnings("ignore", "coroutine 'async_serialize", RuntimeWarning)
    if sys.unraisablehook is sys.__unraisablehook__:
        sys.unraisablehook = _report_unless_loop_is_closed


def _shorten_traceback(record: logging.LogRecord) -> bool:
    """JAX logs a traceback if, for example, the CUDA plugin is installed and there is no GPU."""
    if record.exc_info:
        error = " ".join(str(record.exc_info[1]).split())
        record.msg = f"{record.getMessage()}: {error}"
        record.args = ()
        record.exc_info = None
    return True


def _has_no_traceback(record: logging.LogRecord) -> bool:
    return not record.exc_info


def _is_not_of_checkpoint(record: logging.LogRecord) -> bool:
    if not record.exc_info or record.exc_info[1] is None:
        return True
    _, error, trace = record.exc_info
    if trace is None:  # An error that nobody awaited comes straight from TensorStore.
        return not error_texts.search(error_texts.TENSORSTORE, error)
    return not any(ORBAX_FOLDER in frame.filename for frame in traceback.extract_tb(trace))


def _report_unless_loop_is_closed(unraisable: Any) -> None:
    if not error_texts.search(error_texts.CLOSED_LOOP, unraisable.exc_value):
        sys.__unraisablehook__(unraisable)
