"""Keeps the processes of a pool busy with the batches that follow the requested one."""

import math
import threading
from collections.abc import Callable, Hashable
from typing import Any

from jaxdist.data.parallel.batch_pool import BatchPool, PendingBatch, Plan
from jaxdist.data.parallel.layouts import Arrays, Layout, count_example_bytes, read_layout

# Each call costs the training process time, so it has many examples, unless they are large.
CHUNK_EXAMPLES = 64
CHUNK_BYTES = 16 << 20
CHUNKS_PER_PROCESS = 2
FEWEST_STEPS_AHEAD = 2
MOST_STEPS_AHEAD = 32


def count_steps_ahead(batch_size: int, processes: int, chunk_size: int = CHUNK_EXAMPLES) -> int:
    """How many batches are started before the requested one is done; smaller chunks never make it more."""
    chunks_per_step = math.ceil(batch_size / chunk_size)
    steps = math.ceil(CHUNKS_PER_PROCESS * processes / chunks_per_step)
    return min(max(steps, FEWEST_STEPS_AHEAD), MOST_STEPS_AHEAD)


class ReadAhead:
    """Loads batches by their step. Once two steps were requested in a row, it starts the following ones."""

    def __init__(self, pool: BatchPool) -> None:
        self._pool = pool
        # The main thread requests the first batch, the prefetching thread all others.
        self._lock = threading.Lock()
        self._layout: Layout = {}
        self._selection: Hashable = None
        self._latest_step: int | None = None
        self._pending: dict[int, PendingBatch] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return ReadAhead, (self._pool,)

    def load(
        self,
        step: int,
        make_plan: Callable[[int], Plan],
        *,
        selection: Hashable = None,
        end: float = math.inf,
    ) -> Arrays:
        """Returns the batch of a step, in arrays to which nothing else refers.

        Args:
          step: zero or more, in any order.
          make_plan: `make_plan(step)` says how to compute a batch.
          selection: whatever else than the step decides the result of `make_plan`.
          end: the first step that has no batch.
        """
        with self._lock:
            is_next = selection == self._selection and step - 1 == self._latest_step
            self._selection = selection
            self._latest_step = step

            if not is_next:
                self._pool.refresh()
            pending = self._pending.pop(step, None)
            if not is_next or pending is None or pending.pool.is_broken:
                self._pending.clear()
                plan = make_plan(step)
                pending = self._submit_now(plan)
                if pending is None:
                    return self._keep_layout(self._pool.compute_here(plan))

            if is_next and self._layout:
                last_step = step + count_steps_ahead(
                    pending.plan.size, self._pool.process_count, self._choose_chunk_size()
                )
                self._submit_ahead(range(step + 1, int(min(last_step + 1, end))), make_plan)
            return self._keep_layout(self._pool.collect(pending))

    def load_alone(self, plan: Plan) -> Arrays:
        """Returns a batch that has no step, and so no known successor."""
        with self._lock:
            pending = self._submit_now(plan)
            if pending is None:
                return self._keep_layout(self._pool.compute_here(plan))
            return self._keep_layout(self._pool.collect(pending))

    def _submit_now(self, plan: Plan) -> PendingBatch | None:
        """Spreads a batch over all processes, because the caller waits for it."""
        share = math.ceil(plan.size / self._pool.process_count)
        return self._pool.submit(plan, self._layout, min(share, self._choose_chunk_size()))

    def _submit_ahead(self, steps: range, make_plan: Callable[[int], Plan]) -> None:
        for step in steps:
            if step in self._pending:
                continue
            try:
                pending = self._pool.submit(
                    make_plan(step), self._layout, self._choose_chunk_size()
                )
            except Exception:  # It is raised again if the run reaches that step.
                return
            if pending is None:
                return
            self._pending[step] = pending

    def _choose_chunk_size(self) -> int:
        fitting = CHUNK_BYTES // max(count_example_bytes(self._layout), 1)
        return max(min(CHUNK_EXAMPLES, fitting), 1)

    def _keep_layout(self, arrays: Arrays) -> Arrays:
        self._layout = read_layout(arrays)
        return arrays
