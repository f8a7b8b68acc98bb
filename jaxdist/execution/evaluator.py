"""Evaluates a metric of the readout and of each worker's model, and computes no result twice."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jaxdist.adapter.flat_trees import FlatTree
from jaxdist.algorithms.base import State
from jaxdist.execution import flat_state, program
from jaxdist.execution.jit_cache_key import SameFunction, as_static_function
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.loss.worker_traces import without_axes
from jaxdist.execution.model_reader import ModelReader
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.sharding.batch_layouts import use_layout
from jaxdist.execution.sharding.batch_placer import BatchPlacer
from jaxdist.execution.sharding.placement import tree_signature
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import Params, PyTree

Metric = Callable[[Params, PyTree], PyTree]
# Each of the jitted metrics that are remembered keeps the arrays alive that it reads.
MOST_METRICS = 8
JITTED_FUNCTION = type(jax.jit(abs))


class EvaluationResult(NamedTuple):
    """A metric of the readout and of each worker's model.

    Attributes:
      readout: the metric at `trainer.readout(state)`.
      workers: the metric at `trainer.evaluated_at(state)`; leaves `[workers, ...]`.
    """

    readout: PyTree
    workers: PyTree


class _ReadoutProgram(NamedTuple):
    """The metric of the readout.

    Attributes:
      spec: that of one model on the whole mesh of the user, if the workers have another mesh.
      placer: transfers its batches.
      run: `run(metric, source, batch)`; the source is a flat state, or for another mesh the flat readout.
      shapes: those of the readout.
    """

    spec: StepSpec
    placer: BatchPlacer
    run: Any
    shapes: Params


class Evaluator:
    """The programs of `Trainer.evaluate`. With global batches, all devices share the readout's examples."""

    def __init__(
        self, spec: StepSpec, mesh: Mesh, programs: program.Programs, reader: ModelReader
    ) -> None:
        self._spec = spec
        self._mesh = mesh
        self._programs = programs
        self._reader = reader
        self._placer = BatchPlacer(spec, mesh)
        self._readout_programs: dict[Any, _ReadoutProgram] = {}
        self._traced_metrics: dict[Any, SameFunction] = {}

    def evaluate(self, state: State, metric: Metric, batch: PyTree) -> EvaluationResult:
        """The metrics for a checked flat state and a checked batch."""
        key = jax.tree.structure(state), self._spec.axes.layouts
        if key not in self._readout_programs:
            self._readout_programs[key] = self._build_readout_program(state)
        of_readout = self._readout_programs[key]
        spec = of_readout.spec
        source = state if spec is self._spec else self._reader.read(state, share_frozen=True)

        placed, layout = of_readout.placer.put_shared(batch)
        with use_layout(layout):
            static = self._trace_metric(metric, of_readout, placed)
            readout = declared_metrics.unwrap(of_readout.run(static, source, placed))
        if self._programs.has_one_model(state):
            return EvaluationResult(readout, _repeat(readout, self._spec.workers))

        if spec is not self._spec:
            placed, layout = self._placer.put_shared(batch)
            static = dataclasses.replace(static, function=on_split_model(metric, self._spec.axes))
        with use_layout(layout):
            workers = self._programs.metric_of_workers(static, state, placed)
        return EvaluationResult(readout, declared_metrics.unwrap(workers))

    def _trace_metric(
        self, metric: Metric, of_readout: _ReadoutProgram, batch: PyTree
    ) -> SameFunction:
        """The metric as a static argument. A trace of a deep model takes as long as a hundred calls."""
        axes = of_readout.spec.axes
        # Only a trace shows what a function reads from outside. JAX does not trace a jitted one again either.
        key = None
        if isinstance(metric, JITTED_FUNCTION):
            key = metric, id(of_readout), tree_signature(batch)
        if key in self._traced_metrics:
            return self._traced_metrics[key]

        with axes.enter_user_mesh():
            static = as_static_function(metric, of_readout.shapes, batch, axes=axes)
        if key is not None:
            if len(self._traced_metrics) == MOST_METRICS:
                del self._traced_metrics[next(iter(self._traced_metrics))]
            self._traced_metrics[key] = static
        return static

    def _build_readout_program(self, state: State) -> _ReadoutProgram:
        spec = self._spec
        mesh = self._mesh
        placer = self._placer
        if spec.axes.user is not None and spec.axes.has_global_batches and spec.axes.is_mapped:
            mesh = spec.axes.user.mesh
            spec = spec._replace(axes=spec.axes.without_workers(), workers=1)
            placer = BatchPlacer(spec, mesh)

        def read_model(source: State | FlatTree) -> Params:
            if isinstance(source, FlatTree):
                return source.unflatten()
            return self._programs.full_readout(flat_state.unflatten(source))

        @partial(jax.jit, static_argnums=0)
        def metric_of_readout(metric: Metric, source: State | FlatTree, batch: PyTree) -> PyTree:
            return wrap_in_mesh(metric, mesh, spec.axes)(read_model(source), batch)

        shapes = without_axes(jax.eval_shape(read_model, state), 0)
        return _ReadoutProgram(spec, placer, metric_of_readout, shapes)


@partial(jax.jit, static_argnums=1)
def _repeat(tree: PyTree, count: int) -> PyTree:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (count, *x.shape)), tree)
