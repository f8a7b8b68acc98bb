"""Asks Linux for huge pages for the temporary memory of steps, in a process that was started without them.

XLA maps a new block for each step, in a thread of its own, and offers no hook for that. A script cannot be
restarted as the command is (`processes/huge_pages.py`). So while a step runs, a thread waits for a burst of
page faults, and then calls `madvise` for the large blocks that are newer than the first step. NumPy does the
same for its arrays. The advice changes no data and no setting of malloc, and ends with the block.
"""

import contextlib
import re
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
from jax.core import Tracer

from jaxdist.utils import linux

MAPS = Path("/proc/self/maps")
ANONYMOUS = re.compile(rb"\n(\w+)-(\w+) rw-p 0+ 00:00 0 *(?=\n)")
LARGE_BYTES = 32 << 20  # glibc reuses smaller blocks.
POLL_SECONDS = 0.008
BURST_FAULTS = 384
# After so many steps without a large block, no step is watched. JAX dispatches up to 32 steps ahead.
PATIENCE_STEPS = 40


class PageAdvisor:
    """Watches the steps of one trainer. Its thread lives only while a step is running."""

    def __init__(self) -> None:
        self._older_blocks: set[range] | None = None
        self._blocks: set[range] = set()
        self._steps_left = PATIENCE_STEPS
        self._is_dispatching = False
        self._result: Any = None
        self._thread = threading.Thread()

    def run(self, step: Callable[..., Any], *args: Any) -> Any:
        """Calls a function that dispatches a step, and returns its state and metrics."""
        if self._steps_left <= 0:
            return step(*args)
        if self._older_blocks is None:  # The first step compiles, which has page faults of its own.
            self._older_blocks = list_large_blocks()
            return step(*args)

        self._steps_left -= 1
        self._is_dispatching = True
        try:
            self._start_thread()
            state, metrics = step(*args)
            smallest = min(jax.tree.leaves(metrics), key=lambda x: x.size, default=None)
            self._result = None if isinstance(smallest, Tracer) else smallest
        finally:
            self._is_dispatching = False
        return state, metrics

    def _start_thread(self) -> None:
        if self._thread.is_alive():
            return
        self._thread = threading.Thread(target=self._watch, name="jaxdist-pages", daemon=True)
        with contextlib.suppress(RuntimeError):  # The process may have no further thread.
            self._thread.start()

    def _is_running(self) -> bool:
        if self._is_dispatching:
            return True
        result = self._result
        try:
            return result is not None and not result.is_deleted() and not result.is_ready()
        except RuntimeError:  # The caller has deleted it just now.
            return False

    def _watch(self) -> None:
        while self._is_running():
            if not _sees_burst():
                continue
            # A block usually has the address that it had in the last step, and a search takes milliseconds.
            self._advise()
            # The small buffers of XLA's kernels cause short bursts, which a search would not end.
            if self._blocks and not (_sees_burst() and _sees_burst()):
                continue

            began = time.thread_time()
            self._blocks = list_large_blocks().difference(self._older_blocks or ())
            self._advise()
            # If the faults have another cause, they continue, and must not keep this thread busy.
            time.sleep(10 * (time.thread_time() - began))

    def _advise(self) -> None:
        for block in self._blocks:
            linux.request_huge_pages(block)
            self._steps_left = PATIENCE_STEPS


def list_large_blocks() -> set[range]:
    """The addresses of this process's large blocks of memory that belong to no file."""
    try:
        bounds = ANONYMOUS.findall(MAPS.read_bytes())
    except OSError:
        return set()
    blocks = (range(int(start, 16), int(end, 16)) for start, end in bounds)
    return {block for block in blocks if len(block) >= LARGE_BYTES}


def _sees_burst() -> bool:
    """Sleeps for a moment, and tells whether the process has had many page faults in it."""
    import resource  # Windows has none.

    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    time.sleep(POLL_SECONDS)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before >= BURST_FAULTS
