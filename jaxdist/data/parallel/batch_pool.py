"""Computes a batch in chunks of examples: in this process while the job is small, and then in a pool."""

import contextlib
import math
import threading
import time
import warnings
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.aligned_arrays import ALIGNMENT
from jaxdist.data.parallel.shared_memory import Buffer, SharedMemory, Writer
from jaxdist.errors import Refused
from jaxdist.utils.process_pool import Call, ProcessPool, count_cores

Arrays = dict[str, np.ndarray]
# By name, the shape and the dtype of an array for one example.
Layout = dict[str, tuple[tuple[int, ...], np.dtype[Any]]]

# The processes start for a batch of this size, or after smaller batches have taken this much CPU time.
LARGE_BATCH = 512
SECONDS_WITHOUT_POOL = 2.0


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


class Processes(NamedTuple):
    """A running pool, and the memory into which it writes."""

    pool: ProcessPool
    memory: SharedMemory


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
    """Calls `function(job)`, which returns arrays `[examples, ...]` by name, for the chunks of batches."""

    def __init__(self, function: Callable[[Any], Arrays]) -> None:
        self._function = function
        self._lock = threading.Lock()
        self._processes: Processes | None = None
        self._seconds_without_pool = 0.0
        self.process_count = count_cores()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has processes of its own."""
        return BatchPool, (self._function,)

    def compute_here(self, plan: Plan) -> Arrays:
        """Computes a batch in this process."""
        job = plan.make_job(slice(0, plan.size))
        start_time = time.thread_time()
        arrays = self._function(job)
        self._seconds_without_pool += time.thread_time() - start_time
        return arrays

    def submit(self, plan: Plan, layout: Layout, chunk_size: int) -> PendingBatch | None:
        """Starts to compute a batch in the processes; returns None if this job has none."""
        processes = self._find_processes(plan.size)
        if processes is None:
            return None
        starts = range(0, plan.size, chunk_size)
        chunks = [slice(start, min(start + chunk_size, plan.size)) for start in starts]
        offsets, size = _place_arrays(layout, plan.size)
        with self._lock:
            buffer = processes.memory.lend(size) if size else None

        calls = []
        for rows in chunks:
            targets = {}
            if buffer is not None:
                targets = _locate_rows(layout, offsets, buffer.offset, rows.start)
            call = processes.pool.submit(plan.make_job(rows), layout, targets)
            # Nobody may wait for this batch, and its buffer is not free before the call has ended.
            call.future.add_done_callback(partial(_hold, buffer))
            calls.append(call)
        arrays = {} if buffer is None else _view_arrays(buffer, layout, offsets, plan.size)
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
        return _concatenate(parts)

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
        return _concatenate(parts)

    def _compute_alone(self, plan: Plan, rows: slice) -> Arrays:
        job = plan.make_job(rows)
        processes = self._find_processes(LARGE_BATCH)
        if processes is None:
            return self._function(job)
        return processes.pool.submit(job, {}, {}).result()

    def _find_processes(self, batch_size: int) -> Processes | None:
        """The running processes. It starts them if the job is large enough, or if they have died."""
        with self._lock:
            if self._processes is None:
                is_small = self._seconds_without_pool < SECONDS_WITHOUT_POOL
                if is_small and batch_size < LARGE_BATCH:
                    return None
            elif not self._processes.pool.is_broken:
                return self._processes

            self._processes = None
            if self.process_count > 1:
                self._processes = self._start_processes()
            return self._processes

    def _start_processes(self) -> Processes | None:
        try:
            memory = SharedMemory()
            run_job = partial(_run_job, self._function, memory.writer)
            pool = ProcessPool(run_job, processes=self.process_count)
            pool.submit(None, {}, {}).result()
        except Exception as error:  # For example, the function refers to a lock or an open file.
            _warn_of_no_pool(_summarize(error))
            self.process_count = 1
            return None
        return Processes(pool, memory)


def read_layout(arrays: Arrays) -> Layout:
    """The shapes and dtypes that an example has in some arrays."""
    return {name: (array.shape[1:], array.dtype) for name, array in arrays.items()}


def count_example_bytes(layout: Layout) -> int:
    """The size of one example."""
    return sum(math.prod(shape) * dtype.itemsize for shape, dtype in layout.values())


def _place_arrays(layout: Layout, examples: int) -> tuple[dict[str, int], int]:
    """Returns the offset of each array of a batch, and the size of all; 0 if they cannot be shared."""
    if any(dtype.hasobject for _, dtype in layout.values()):
        return {}, 0
    offsets = {}
    size = 0
    for name, (shape, dtype) in layout.items():
        offsets[name] = size
        size += examples * math.prod(shape) * dtype.itemsize
        size += -size % ALIGNMENT
    return offsets, size


def _locate_rows(layout: Layout, offsets: dict[str, int], start: int, row: int) -> dict[str, int]:
    """The place of a row of each array in the file, for a buffer that begins at `start`."""
    return {
        name: start + offsets[name] + row * math.prod(shape) * dtype.itemsize
        for name, (shape, dtype) in layout.items()
    }


def _view_arrays(buffer: Buffer, layout: Layout, offsets: dict[str, int], examples: int) -> Arrays:
    return {
        name: np.ndarray((examples, *shape), dtype, buffer.array, offsets[name])
        for name, (shape, dtype) in layout.items()
    }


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


def _concatenate(parts: list[Any]) -> Arrays:
    layouts = [read_layout(part) for part in parts]
    for layout in layouts:
        check_same_shapes(layouts[0], layout)
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def check_same_shapes(first: Layout, other: Layout) -> None:
    """Rejects examples of one batch that differ in their arrays."""
    shapes = [{name: shape for name, (shape, _) in layout.items()} for layout in (first, other)]
    if shapes[0] != shapes[1]:
        raise Refused(
            f"two examples of a batch have the shapes {shapes[0]} and {shapes[1]}: expected the same; pad "
            "or crop them to one size"
        )


def _summarize(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"


def _warn_of_no_pool(reason: str) -> None:
    warnings.warn(
        f"the training process loads its batches on one core, because other processes failed ({reason})",
        stacklevel=2,
    )
