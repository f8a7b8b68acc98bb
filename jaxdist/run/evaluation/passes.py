"""Passes the batches of an evaluation through one model in rounds, or through each worker's model."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdist.data import aligned_arrays
from jaxdist.execution.sharding.placement import tree_signature
from jaxdist.processes.global_arrays import gather_rows, local_rows
from jaxdist.run.evaluation import row_meshes
from jaxdist.run.evaluation.eval_step import Measure
from jaxdist.run.evaluation.merged_results import MergedResults
from jaxdist.run.evaluation.process_shares import gather_results
from jaxdist.run.evaluation.round_programs import Round, RoundProgram, Schedule
from jaxdist.type_aliases import Params, PyTree

# Batches wait on the host for others of their shape. At most so many rounds' worth of them do.
WAITING_ROUNDS = 4


class OneModelPass:
    """Passes each batch through one model once, and merges the results in the order of the batches."""

    def __init__(self, measure: Measure, params: Params, merged: MergedResults) -> None:
        self._measure = measure
        self._merged = merged
        self._params = params
        self._views: dict[Mesh, Params] = {}
        self._waiting: dict[Any, dict[int, PyTree]] = {}  # By their shapes, the oldest first.
        self._running: tuple[RoundProgram, list[int], PyTree] | None = None
        self._unmerged: dict[int, PyTree] = {}

    @property
    def _schedule(self) -> Schedule:
        schedule = self._measure.scheduler.schedule
        assert schedule is not None, "the first batch has not been added"
        return schedule

    def needs(self, number: int) -> bool:
        """Whether this process has to load the batch with this number."""
        return number == 0 or self._schedule.is_local(number)

    def add(self, number: int, batch: PyTree) -> None:
        """Takes the next batch, and starts a round if that is now full."""
        if number == 0:
            schedule = self._measure.plan(self._params, batch)
            # All processes make this view together, also those that will get no batch.
            self._views[schedule.full.mesh] = row_meshes.view_on(
                self._params, schedule.full.mesh, source=self._measure.mesh
            )
        if not self._schedule.is_local(number):
            return

        size = self._schedule.full.size
        if size > 1:  # A loader may write its next batch into the same memory.
            batch = jax.tree.map(aligned_arrays.constant, batch)
        shapes = tree_signature(batch)
        self._waiting.setdefault(shapes, {})[number] = batch
        if len(self._waiting[shapes]) == size:
            self._start(self._waiting.pop(shapes))
        elif sum(map(len, self._waiting.values())) > WAITING_ROUNDS * size:
            self._start(self._waiting.pop(next(iter(self._waiting))))

    def wait(self) -> None:
        """Measures the batches that are left, and waits for the results of this process."""
        for shapes in list(self._waiting):
            self._start(self._waiting.pop(shapes))
        self._read_running()

    def describe(self) -> list[str]:
        """What must be the same in all processes before `gather`, besides the batches."""
        return []

    def gather(self) -> PyTree:
        """The merged results of all batches, which are the same in every process."""
        if self._views and self._schedule.owners is not None:
            for result in self._unmerged.values():
                self._merged.check_structure(result, self._schedule.structure)
            self._unmerged = gather_results(self._unmerged, self._schedule.structure)
        # The numbers have a gap where a batch had no readable example.
        for number in sorted(self._unmerged):
            self._merged.add(self._unmerged.pop(number))
        return self._merged.result()

    def _start(self, batches: Round) -> None:
        full_mesh = self._schedule.full.mesh
        for program, part in self._schedule.assign(batches):
            if program.mesh not in self._views:
                self._views[program.mesh] = row_meshes.view_on(
                    self._views[full_mesh], program.mesh, source=full_mesh
                )
            results = program.run(self._views[program.mesh], *program.put(part))
            # The devices have their next round while the host waits for the previous one.
            self._read_running()
            self._running = (program, list(part), results)

    def _read_running(self) -> None:
        if self._running is None:
            return
        program, numbers, results = self._running
        self._running = None
        on_host = _read_local_rows(results)
        for row, number in enumerate(numbers):
            self._unmerged[number] = program.select(on_host, row)
        if self._schedule.owners is None:
            self._merge_in_order()

    def _merge_in_order(self) -> None:
        while self._merged.count in self._unmerged:
            self._merged.add(self._unmerged.pop(self._merged.count))


class EachWorkerPass:
    """Measures every batch at every worker; the merged results have leaves `[workers, ...]`.

    Args:
      measure: the compiled evaluation.
      program: its `workers`, or with `per_worker` also its `readout`.
      params: the first argument of that program.
      merged: gets the rows of this process's workers.
    """

    def __init__(
        self, measure: Measure, program: Callable[..., PyTree], params: Any, merged: MergedResults
    ) -> None:
        self._measure = measure
        self._program = program
        self._params = params
        self._merged = merged
        self._running: list[PyTree] = []

    def needs(self, number: int) -> bool:
        """Whether this process has to load the batch with this number."""
        return True

    def add(self, number: int, batch: PyTree) -> None:
        """Starts to measure the next batch, and then waits for the previous one."""
        results = self._program(self._params, self._measure.put(batch), np.int32(number))
        self.wait()
        self._running.append(results)

    def wait(self) -> None:
        """Waits for the results of this process."""
        if self._running:
            self._merged.add(_read_local_rows(self._running.pop()))

    def describe(self) -> list[str]:
        """What must be the same in all processes before `gather`, besides the batches."""
        shapes = [np.shape(x)[1:] for x in jax.tree.leaves(self._merged.result())]
        return [f"results of shapes {shapes}"]

    def gather(self) -> PyTree:
        """The merged results of all workers, which are the same in every process."""
        measure = self._measure
        return jax.tree.map(
            lambda rows: gather_rows(rows, measure.worker_count, measure.sharding),
            self._merged.result(),
        )


Pass = OneModelPass | EachWorkerPass


def _read_local_rows(results: PyTree) -> PyTree:
    """Copies results to the host, and waits once for all of them."""
    leaves = jax.tree.leaves(results)
    if all(x.is_fully_addressable or x.is_fully_replicated for x in leaves):
        return jax.device_get(results)
    for leaf in leaves:
        for shard in leaf.addressable_shards:
            shard.data.copy_to_host_async()
    return jax.tree.map(local_rows, results)
