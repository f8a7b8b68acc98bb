"""Closes each `jd.Site` that a script has left open, so that the script can exit."""

import atexit
import functools
import os
import sys
import threading
from collections.abc import Callable

from jaxdist.sites.settings import Joint
from jaxdist.utils import compat

# It closes a site without waiting for other processes. Its argument says whether the loop has failed.
Abandon = Callable[[bool], None]

# The key has the process, because a forked data loader inherits this table.
_open_sites: dict[tuple[int, str, int], Abandon] = {}


def remember(joint: Joint, abandon: Abandon) -> None:
    """Notes an open site. That of another thread may keep training after the main thread has ended."""
    if threading.current_thread() is threading.main_thread():
        _register_exit_handler()
        _open_sites[_make_key(joint)] = abandon


def forget(joint: Joint) -> None:
    """Notes that a site is closed."""
    _open_sites.pop(_make_key(joint), None)


def close_predecessor(joint: Joint) -> None:
    """Closes an earlier site with the same number, such as that of an interrupted cell of a notebook."""
    abandon = _open_sites.get(_make_key(joint))
    if abandon and threading.current_thread() is threading.main_thread():
        abandon(True)


def _make_key(joint: Joint) -> tuple[int, str, int]:
    return os.getpid(), os.fspath(joint.folder), joint.site


@functools.cache
def _register_exit_handler() -> None:
    # Python waits for the threads of a site before it calls the functions of `atexit`.
    register = compat.register_before_threads_end() or atexit.register
    register(_close_all)


def _close_all() -> None:
    has_failed = hasattr(sys, "last_value")  # Python sets this for an uncaught exception.
    for (process, *_), abandon in list(_open_sites.items()):
        if process == os.getpid():
            abandon(has_failed)
