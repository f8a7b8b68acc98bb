"""Computes a batch in chunks of examples: in this process while the job is small, and then in a pool."""

import contextlib
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from functools import partial
from typing import Any, NamedTuple

from jaxdist.data.parallel.function_checks import FunctionChecker
from jaxdist.data.parallel.layouts import (
    Arrays,
    Layout,
    concatenate,
    locate_rows,
    place_arrays,
    read_layout,
    view_arrays,
)
from jaxdist.data.parallel.shared_memory import Buffer, SharedMemory, Writer
from jaxdist.errors import Refused
from jaxdist.utils.host_cores import DATA_PROCESSES, count_fitting_processes, count_own_cores
from jaxdist.utils.process_pool import Call, ProcessPool
from jaxdist.utils.sent_functions import Snapshot, take_snapshot

# The processes start for a batch of this size, or after smaller batches have taken this much CPU time.
LARGE_BATCH = 512
SECONDS_WITHOUT_POOL = 2.0
COMPARED_EXAMPLES = 8


class Plan(NamedTuple):
    """How to compute a batch.

    Attributes:
      size: the number of its examples.
      make_job: `make_job(rows)` returns the argument of the pool's function for a slice of the examples. It
        is sent to another process, so it should be small.
      describe: `describe(row)` names an example for a message.
    """

    size: int
    make_job: Callable[[slice], Any]
    describe: Callable[[int], str]

    def make_sample_job(self) -> Any:
        """The job of the first few examples."""
        return self.make_job(slice(0, min(self.size, COMPARED_EXAMPLES)))


class Processes(NamedTuple):
    """A running pool, the memory into which it writes, and the state of the function that it has got."""

    pool: ProcessPool
    memory: SharedMemory
    snapshot: Snapshot


class PendingBatch(NamedTuple):
    """A batch that processes are computing.

    Attributes:
      plan: what they compute.
      pool: the processes that have got the calls.
      chunks: the rows of each call.
      calls: each returns its arrays, or None if it has written them into `arrays`.
      arrays: the batch in shared memory; empty if its layout is not known yet.
    """

    plan: Plan
    pool: ProcessPool
    chunks: list[slice]
    calls: list[Call]
    arrays: Arrays


class BatchPool:
    """Calls `function(job)`, which returns arrays `[examples, ...]` by name, for the chunks of batches.

    If the function `has_user_code`, new processes must first give the results that this one gives.
    """

    def __init__(self, function: Callable[[Any], Arrays], *, has_user_code: bool = False) -> None:
        self._function = function
        self._has_user_code = has_user_code
        self._checker = FunctionChecker(function)
        self._lock = threading.Lock()
        self._processes: Processes | None = None
        self._seconds_without_pool = 0.0
        self.process_count = count_own_cores()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has processes of its own."""
        return partial(BatchPool, has_user_code=self._has_user_code), (self._function,)

    def refresh(self) -> None:
        """Gives up the processes if a variable that the function reads has changed since they started."""
        with self._lock:
            if self._processes is None or not self._has_user_code:
                return
            with contextlib.suppress(Exception):  # The next start reports it.
                if take_snapshot(self._function) == self._processes.snapshot:
                    return
            self._processes = None

    def compute_here(self, plan: Plan) -> Arrays:
        """Computes a batch in this process."""
        job = plan.make_job(slice(0, plan.size))
        start_time = time.thread_time()
        arrays = self._function(job)
        self._seconds_without_pool += time.thread_time() - start_time
        if self._has_user_code and self._checker.is_repeatable is None:
            self._checker.check_repeatable(plan.make_sample_job())
        return arrays

    def submit(self, plan: Plan, layout: Layout, chunk_size: int) -> PendingBatch | None:
        """Starts to compute a batch in the processes; returns None if this job has none."""
        processes = self._find_processes(plan)
        if processes is None:
            return None
        starts = range(0, plan.size, chunk_size)
        chunks = [slice(start, min(start + chunk_size, plan.size)) for start in starts]
        offsets, size = place_arrays(layout, plan.size)
        with self._lock:
            buffer = processes.memory.lend(size) if size else None

        calls = []
        for rows in chunks:
            targets = {}
            if buffer is not None:
                targets = locate_rows(layout, offsets, buffer.offset, rows.start)
            call = processes.pool.submit(plan.make_job(rows), layout, targets)
            # Nobody may wait for this batch, and its buffer is not free before the call has ended.
            call.future.add_done_callback(partial(_hold, buffer))
            calls.append(call)
        arrays = {} if buffer is None else view_arrays(buffer, layout, offsets, plan.size)
        return PendingBatch(plan, processes.pool, chunks, calls, arrays)

    def collect(self, pending: PendingBatch) -> Arrays:
        """Waits for a batch."""
        parts = []
        for rows, call in zip(pending.chunks, pending.calls, strict=True):
            parts.append(self._collect_chunk(pending.plan, rows, call))
        if all(part is None for part in parts):
            return pending.arrays

        for number, rows in enumerate(pending.chunks):
            if parts[number] is None:
                parts[number] = {name: array[rows] for name, array in pending.arrays.items()}
        return concatenate(parts)

    def _collect_chunk(self, plan: Plan, rows: slice, call: Call) -> Arrays | None:
        try:
            return call.result()
        except BrokenExecutor:
            return self._compute_after_crash(plan, rows)
        except Exception as error:
            reason = _summarize(error)
        # This raises the error again with its whole traceback, unless it came from sending the job.
        arrays = self._function(plan.make_job(rows))
        _warn_of_no_pool(reason)
        return arrays

    def _compute_after_crash(self, plan: Plan, rows: slice) -> Arrays:
        """Computes a chunk in new processes. If they die again, it looks for the example to blame."""
        with contextlib.suppress(BrokenExecutor):
            return self._compute_alone(plan, rows)

        parts = []
        for row in range(rows.start, rows.stop):
            try:
                parts.append(self._compute_alone(plan, slice(row, row + 1)))
            except BrokenExecutor:
                raise Refused(
                    f"a data loading process crashes or runs out of memory on {plan.describe(row)}: repair "
                    "or replace it"
                ) from None
        return concatenate(parts)

    def _compute_alone(self, plan: Plan, rows: slice) -> Arrays:
        job = plan.make_job(rows)
        processes = self._find_processes(None)
        if processes is None:
            return self._function(job)
        return processes.pool.submit(job, {}, {}).result()

    def _find_processes(self, plan: Plan | None) -> Processes | None:
        """The running processes. It starts them if the job is large enough, or if they have died.

        Without a plan, it starts them in any case, and computes no example here: one may have crashed them.
        """
        with self._lock:
            if self._processes is None:
                is_small = self._seconds_without_pool < SECONDS_WITHOUT_POOL
                if is_small and plan is not None and plan.size < LARGE_BATCH:
                    return None
            elif not self._processes.pool.is_broken:
                return self._processes

            is_first_start = self._processes is None
            self._processes = self._start_processes()
            if is_first_start and plan and self._processes and self._has_user_code:
                self._compare_results(self._processes.pool, plan)
            return self._processes

    def _start_processes(self) -> Processes | None:
        if self.process_count < 2:
            return None
        try:
            snapshot = take_snapshot(self._function)
            self._fit_into_memory(snapshot.size_bytes)
            if self.process_count < 2:
                return None
            memory = SharedMemory()
            run_job = partial(_run_job, self._function)
            pool = ProcessPool(run_job, processes=self.process_count, inherited=(memory.writer,))
            pool.submit(None, {}, {}).result()
        except BrokenExecutor, BrokenPipeError:
            self._stay_here("they cannot load the function; see their error above")
        except Exception as error:  # For example, the function refers to a lock or an open file.
            self._stay_here(f"{_summarize(error)}; open files in a function with @functools.cache")
        else:
            return Processes(pool, memory, snapshot)
        return None

    def _fit_into_memory(self, function_bytes: int) -> None:
        fitting = count_fitting_processes(function_bytes)
        if fitting >= self.process_count:
            return

        advice = f"give the job more memory, or set {DATA_PROCESSES}={fitting}"
        if count_fitting_processes() >= 2 * fitting:  # The copies take most of the memory.
            advice = (
                f"each needs a copy of the {function_bytes / 1e9:.3g} GB that the function refers to, so "
                'open large arrays with np.load(file, mmap_mode="r")'
            )
        self.process_count = fitting
        warnings.warn(
            f"batches are loaded on only {fitting} of the cores, because the free memory holds no more "
            f"processes; {advice}",
            stacklevel=2,
        )

    def _compare_results(self, pool: ProcessPool, plan: Plan) -> None:
        def compute_in_process(job: Any) -> Arrays:
            return pool.submit(job, {}, {}).result()

        if not self._checker.differs_in_process(compute_in_process, plan.make_sample_job()):
            return
        self._processes = None
        self.process_count = 1
        if self._checker.is_repeatable:  # Otherwise the checker has named the cause.
            _warn_of_no_pool(
                "they give other results; they import modules afresh, without changes to their variables"
            )

    def _stay_here(self, reason: str) -> None:
        self.process_count = 1
        _warn_of_no_pool(reason)


def _hold(buffer: Buffer | None, future: Any) -> None:
    """Does nothing; as a callback it keeps a buffer alive."""


def _run_job(
    function: Callable[[Any], Arrays],
    writer: Writer,
    job: Any,
    layout: Layout,
    targets: dict[str, int],
) -> Arrays | None:
    """Computes a chunk in a process of the pool. What does not fit its place is returned through a pipe."""
    if job is None:
        return None
    arrays = function(job)
    if not targets or read_layout(arrays) != layout:
        return arrays
    try:
        for name, offset in targets.items():
            writer.write(arrays[name], offset)
    except OSError:
        return arrays
    return None


def _summarize(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"


def _warn_of_no_pool(reason: str) -> None:
    warnings.warn(
        f"the training process loads its batches on one core, because other processes failed ({reason})",
        stacklevel=2,
    )
