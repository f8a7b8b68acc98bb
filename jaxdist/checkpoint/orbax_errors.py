"""Silences the noise that Orbax and TensorStore print after a failed save or read, and keeps the error."""

import contextlib
import gc
import logging
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.utils import error_texts, patches

# All arrays are written at the same time. If the disk is full, Orbax raises the first error and closes its
# event loop. Its threads log that error, asyncio logs the errors of the other writes, and TensorStore prints
# for each write that the loop is closed. This makes hundreds of lines, some of them after the program's last
# line. Python also warns of writes that had not begun.
LOGGERS = "absl", "asyncio"
LIBRARY = "/orbax/checkpoint/"
# For each failed save or read: a reference that dies with its error, and the patches that it still needs.
_KEPT: list[tuple[weakref.ref[Any], contextlib.ExitStack]] = []
_LOCK = threading.Lock()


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


@patches.wrapper
def _without_closed_loops(report: Callable[[Any], None], unraisable: Any) -> None:
    if not error_texts.search(error_texts.CLOSED_LOOP, unraisable.exc_value):
        report(unraisable)


@patches.wrapper
def _without_unbegun_writes(warn: Callable[[Any], None], coroutine: Any) -> None:
    if not coroutine.__qualname__.startswith("async_serialize"):
        warn(coroutine)


@patches.wrapper
def _unless_by_absl(configure: Callable[..., None], **options: Any) -> None:
    """absl configures the root logger at its first record, after which the user's own call does nothing."""
    if sys._getframe(2).f_globals.get("__name__") != "absl.logging":
        configure(**options)


def _silence(stack: contextlib.ExitStack) -> None:
    for name in LOGGERS:
        stack.enter_context(patches.log_filter(name, _is_unreported))
    # A filter of warnings could not be undone safely, because a save may run in a thread of its own.
    for patch in (
        (warnings, "_warn_unawaited_coroutine", _without_unbegun_writes),
        (sys, "unraisablehook", _without_closed_loops),
        (logging, "basicConfig", _unless_by_absl),
    ):
        consequence = "A failed save may print many lines."
        stack.enter_context(patches.replaced(*patch, consequence=consequence))


@contextlib.contextmanager
def raised_only() -> Iterator[None]:
    """Silences duplicate error output during a save or read.

    Other writes end after an error is raised, and some report only when it is freed. The silence then lasts
    until a save or read succeeds after that.
    """
    with contextlib.ExitStack() as stack:
        _silence(stack)
        try:
            yield
        except BaseException as error:
            # Built-in exceptions take no weak references, but sets do.
            alive = weakref.ref(vars(error).setdefault("_lifetime", set()))
            _KEPT.append((alive, stack.pop_all()))
            raise
        with _LOCK:
            if ended := [kept for kept in _KEPT if kept[0]() is None]:
                gc.collect()
            for kept in ended:
                _KEPT.remove(kept)
                stack.push(kept[1])
