"""Compiles a measure for a round, in which each row of a mesh passes another batch through one model."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.execution import worker_map
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.placement import put_batch
from jaxdist.execution.sharding.state_sharding import model_axes
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.jaxprs.questions import Answer, calls_host
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import walk_equations
from jaxdist.run.evaluation import row_meshes
from jaxdist.run.evaluation.batch_placement import (
    batch_shardings,
    count_examples_per_device,
    put_rows,
)
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.layout import EXAMPLES, ExampleAxes

# `measure(params, batch, number)` returns the result of one model for the batch with this number.
NumberedMeasure = Callable[[Params, PyTree, Any], PyTree]
# The batches of a round by their numbers. They have equal shapes.
Round = Mapping[int, PyTree]

NO_BATCH = -1  # The number that a row gets if the round has no batch for it.


class RoundProgram(NamedTuple):
    """A jitted measure of one model for several batches at once.

    Attributes:
      mesh: the devices.
      size: the number of batches in a full round. With 1, no array has an axis of batches.
      run: `run(params, *put(batches))` returns the results, with leaves `[size, ...]`.
      example_axes: the mesh axes that split the examples of a batch.
    """

    mesh: Mesh
    size: int
    run: Any
    example_axes: ExampleAxes

    def put(self, batches: Round) -> tuple[PyTree, Any]:
        """The arguments of `run` after the model."""
        number, first = next(iter(batches.items()))
        if self.size == 1:
            shardings = batch_shardings(first, self.mesh, self.example_axes)
            return put_batch(first, shardings), np.int32(number)
        missing = self.size - len(batches)
        rows = [*batches.values(), *[first] * missing]
        numbers = np.array([*batches, *[NO_BATCH] * missing], np.int32)
        return put_rows(rows, self.mesh, self.example_axes), numbers

    def select(self, results: PyTree, row: int) -> PyTree:
        """The result of one batch, from the results of a round on the host."""
        return results if self.size == 1 else jax.tree.map(lambda x: x[row], results)


def compile_single(measure: NumberedMeasure, mesh: Mesh, axes: WorkerAxes) -> RoundProgram:
    """The program for one batch at a time. It runs any measure, if need be outside the mesh."""
    in_mesh = wrap_in_mesh(measure, mesh, axes)
    replicated = NamedSharding(mesh, PartitionSpec())
    run = jax.jit(lambda *args: lax.with_sharding_constraint(in_mesh(*args), replicated))
    return RoundProgram(mesh, 1, run, axes.example_axes)


def compile_round(measure: NumberedMeasure, mesh: Mesh, axes: WorkerAxes) -> RoundProgram:
    """The program for one batch in each row. Tracing it fails if the measure cannot run inside the mesh."""
    size = mesh.shape[worker.AXIS]
    # The devices of a spread worker communicate, and a collective in a branch may wait for the other rows.
    can_idle = size > 1 and not model_axes(mesh)
    axis = 0 if size > 1 else None
    mapped = worker_map.over_workers(
        _skip_without_batch(measure) if can_idle else measure,
        (None, axis, axis),
        axis,
        workers=size,
        mesh=mesh,
        layouts=lambda: mirrors.by_shape(axes.layouts),
        axes=axes,
    )

    stays_in_rows = size > 1 and not mesh.is_multi_process
    spec = PartitionSpec(worker.AXIS) if stays_in_rows else PartitionSpec()
    sharding = NamedSharding(mesh, spec)
    run = jax.jit(lambda *args: lax.with_sharding_constraint(mapped(*args), sharding))
    return RoundProgram(mesh, size, run, axes.example_axes)


def _skip_without_batch(measure: NumberedMeasure) -> NumberedMeasure:
    def measure_or_skip(params: Params, batch: PyTree, number: jax.Array) -> PyTree:
        traced_once = jax.jit(lambda: measure(params, batch, number))
        shapes = traced_once.eval_shape()

        def skip() -> PyTree:
            return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)

        return lax.cond(number == NO_BATCH, skip, traced_once)

    return measure_or_skip


class Schedule(NamedTuple):
    """The programs that pass the batches of one evaluation through a model.

    Attributes:
      full: the program for a full round.
      joined: a program in which all rows share one batch. None means that `full` takes short rounds too.
      owners: the process of each row, if each process measures its own share of the batches; else None.
      structure: the tree structure of a batch's result, if there are `owners`.
    """

    full: RoundProgram
    joined: RoundProgram | None = None
    owners: list[int] | None = None
    structure: Any = None

    def is_local(self, number: int) -> bool:
        """Whether this process measures the batch with this number."""
        return self.owners is None or self.owners[number % len(self.owners)] == jax.process_index()

    def assign(self, batches: Round) -> list[tuple[RoundProgram, Round]]:
        """The calls that measure a round in the least time."""
        if self.joined is not None:
            first = next(iter(batches.values()))
            among = self.full.example_axes
            in_one_row = count_examples_per_device(first, self.full.mesh.shape, among)
            in_all_rows = count_examples_per_device(first, self.joined.mesh.shape, among)
            if len(batches) * in_all_rows < in_one_row and len(batches) < self.full.size:
                return [(self.joined, {number: batch}) for number, batch in batches.items()]
        return [(self.full, batches)]


class Scheduler:
    """Finds the `Schedule` of a measure on a mesh, by tracing it for the first batch.

    Attributes:
      schedule: None until `plan` has been called.
    """

    def __init__(self, measure: NumberedMeasure, mesh: Mesh, axes: WorkerAxes) -> None:
        self.schedule: Schedule | None = None
        self._measure = measure
        self._mesh = mesh
        self._axes = axes

    def plan(self, params: Params, batch: PyTree, run_single: Any) -> Schedule:
        """The schedule, which is the same in every later call.

        Args:
          params: a model on the mesh.
          batch: the first batch.
          run_single: `RoundProgram.run` for one batch at a time, which any measure can use.
        """
        if self.schedule is None:
            has_rows = self._mesh.shape[worker.AXIS] > 1
            in_rounds = self._plan_rounds(params, batch) if has_rows else None
            single = RoundProgram(self._mesh, 1, run_single, self._axes.example_axes)
            self.schedule = in_rounds or Schedule(single)
        return self.schedule

    def compile_on(self, mesh: Mesh) -> RoundProgram:
        """The program for one batch in each row of a mesh."""
        return compile_round(self._measure, mesh, self._axes)

    def _plan_rounds(self, params: Params, batch: PyTree) -> Schedule | None:
        owners = row_meshes.list_row_owners(self._mesh)
        mesh = row_meshes.select_local_rows(self._mesh, owners) if owners else self._mesh
        full = self.compile_on(mesh)
        traced = self._try_tracing(full, params, batch)
        if traced is None:
            return None
        schedule = Schedule(full, owners=owners, structure=jax.tree.structure(traced.out_info))
        if not model_axes(mesh):
            return schedule

        joined = self.compile_on(row_meshes.join_rows(mesh))
        # XLA cannot partition a kernel over an axis for which its author has not provided.
        has_kernel = any(
            get_primitive_name(x) == "pallas_call" for x in walk_equations(traced.jaxpr)
        )
        can_join = full.size > 1 and (EXAMPLES in mesh.shape or not has_kernel)
        can_join = can_join and self._try_tracing(joined, params, batch) is not None
        if calls_host(traced.jaxpr) is not Answer.NO:
            # JAX has no callbacks under a mesh with both manual and automatic axes.
            single = compile_single(self._measure, joined.mesh if can_join else mesh, self._axes)
            return schedule._replace(full=single)
        return schedule._replace(joined=joined) if can_join else schedule

    def _try_tracing(self, program: RoundProgram, params: Params, batch: PyTree) -> Any:
        """The traced program; None if the measure cannot run there, as when it uses the worker axis."""
        arguments = (
            row_meshes.view_on(params, program.mesh, source=self._mesh),
            *program.put({0: batch}),
        )
        try:
            return program.run.trace(*arguments)
        except (
            Exception
        ):  # An error that the mesh has not caused is raised again by the next program.
            return None
