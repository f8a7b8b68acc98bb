"""Evaluates a metric of the readout and of each worker's model, and computes no result twice."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jaxdist.algorithms.base import State
from jaxdist.execution import program
from jaxdist.execution.jit_cache_key import as_static_function
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.sharding.annotations import Annotations
from jaxdist.execution.sharding.batch_layouts import use_layout
from jaxdist.execution.sharding.batch_placer import BatchPlacer
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import Params, PyTree

Metric = Callable[[Params, PyTree], PyTree]


class EvaluationResult(NamedTuple):
    """A metric of the readout and of each worker's model.

    Attributes:
      readout: the metric at `trainer.readout(state)`.
      workers: the metric at `trainer.evaluated_at(state)`; leaves `[workers, ...]`.
    """

    readout: PyTree
    workers: PyTree


class Evaluator:
    """The programs of `Trainer.evaluate`. With global batches, all devices share the readout's examples."""

    def __init__(self, spec: StepSpec, mesh: Mesh, programs: program.Programs) -> None:
        self._spec = spec
        self._mesh = mesh
        self._programs = programs
        self._placer = BatchPlacer(spec, mesh)
        self._readout_programs: dict[Annotations, tuple[StepSpec, BatchPlacer, Any]] = {}
        self._has_one_model: bool | None = None

    def evaluate(self, state: State, metric: Metric, batch: PyTree) -> EvaluationResult:
        """The metrics for a checked state and batch."""
        layouts = self._spec.axes.layouts
        if layouts not in self._readout_programs:
            self._readout_programs[layouts] = self._build_readout_program()
        spec, placer, of_readout = self._readout_programs[layouts]
        params = self._programs.full_readout(state)
        if spec is not self._spec and self._spec.axes.user is not None:
            params = self._spec.axes.user.move_model(params, spec.axes.layouts)

        placed, layout = placer.put_shared(batch)
        with use_layout(layout):
            with spec.axes.enter_user_mesh():
                static = as_static_function(metric, params, placed, axes=spec.axes)
            readout = declared_metrics.unwrap(of_readout(static, params, placed))
        if self._evaluates_only_readout(state):
            return EvaluationResult(readout, _repeat(readout, self._spec.workers))

        if spec is not self._spec:
            placed, layout = self._placer.put_shared(batch)
            static = dataclasses.replace(static, function=on_split_model(metric, self._spec.axes))
        with use_layout(layout):
            workers = self._programs.metric_of_workers(static, state, placed)
        return EvaluationResult(readout, declared_metrics.unwrap(workers))

    def _build_readout_program(self) -> tuple[StepSpec, BatchPlacer, Any]:
        spec = self._spec
        mesh = self._mesh
        placer = self._placer
        if spec.axes.user is not None and spec.axes.has_global_batches and spec.axes.is_mapped:
            mesh = spec.axes.user.mesh
            spec = spec._replace(axes=spec.axes.without_workers(), workers=1)
            placer = BatchPlacer(spec, mesh)

        @partial(jax.jit, static_argnums=0)
        def metric_of_readout(metric: Metric, params: Params, batch: PyTree) -> PyTree:
            return wrap_in_mesh(metric, mesh, spec.axes)(params, batch)

        return spec, placer, metric_of_readout

    def _evaluates_only_readout(self, state: State) -> bool:
        """Whether the model of every worker is the readout itself, as in data parallelism."""
        algorithm = self._spec.algorithm

        def compare(state: State) -> jax.Array:
            own = jax.tree.leaves((algorithm.evaluated_at or algorithm.gradient_at)(state))
            shared = jax.tree.leaves(algorithm.readout(state))
            self._has_one_model = [*map(id, own)] == [*map(id, shared)]
            return state.step

        if self._has_one_model is None:
            over_workers = program.make_worker_map(self._spec, self._mesh)
            jax.eval_shape(over_workers(compare, (program.STATE_AXES,), None), state)
        return bool(self._has_one_model)


@partial(jax.jit, static_argnums=1)
def _repeat(tree: PyTree, count: int) -> PyTree:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (count, *x.shape)), tree)
