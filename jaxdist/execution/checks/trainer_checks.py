"""The checks of a trainer's arguments, most of which trace a function and therefore run only once."""

import warnings
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdist.adapter.orbax_lists import prepare_orbax_for
from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates import privacy
from jaxdist.execution import detectors, program
from jaxdist.execution.checks import arguments as checks
from jaxdist.execution.checks import batch_checks
from jaxdist.execution.checks.allowed import refuse_unless_allowed
from jaxdist.execution.loss import batch_axes as axes_of_batch
from jaxdist.execution.loss import worker_traces
from jaxdist.execution.loss.model_calls import loss_arguments
from jaxdist.execution.sharding import offloading
from jaxdist.execution.sharding.annotations import Annotations
from jaxdist.execution.sharding.multiplied_state import (
    describe_multiplied_state,
    may_multiply_state,
)
from jaxdist.execution.sharding.placement import (
    local_workers,
    spans_all_processes,
    tree_signature,
)
from jaxdist.execution.step import evaluation_point
from jaxdist.execution.step_spec import StepSpec, microbatch_shapes
from jaxdist.execution.whole_batch.plan import Split
from jaxdist.execution.whole_batch.planning import find_split
from jaxdist.jaxprs.traversal import trace_flat
from jaxdist.processes import equal_values
from jaxdist.type_aliases import Params, PyTree

# The result of `tree_signature`: the number of leading axes, the structure, and each leaf's shape and dtype.
Signature = tuple[Any, ...]

# More shapes of batches than this are hardly buckets of lengths.
MOST_BUCKETS = 16


class _Worker(NamedTuple):
    """The shapes of one worker's model, and how the step splits its batch."""

    params: Params
    split: Split


class TrainerChecks:
    """Checks parameters, batches and the loss, and remembers the shapes that have passed."""

    def __init__(self, spec: StepSpec, mesh: Mesh, programs: program.Programs) -> None:
        self._spec = spec
        self._mesh = mesh
        self._programs = programs
        self._checked_params: set[Signature] = set()
        self._checked_batches: set[Signature] = set()
        self._workers: dict[Signature, _Worker] = {}  # by the signature of a state
        self._shown_warnings: set[str] = set()

    def check_step_once(self, state: State, batch: PyTree, *, leading: int) -> None:
        """Checks once per structure, shapes and dtypes, because the check traces the loss."""
        signature = tree_signature(batch, leading)
        if signature in self._checked_batches:
            return

        self.check_batch(batch, leading=leading)
        checked_examples = {_example_signature(other) for other in self._checked_batches}
        if _example_signature(signature) not in checked_examples:
            self.check_loss(state, batch, leading=leading)
            if len(checked_examples) == MOST_BUCKETS:
                warnings.warn(
                    f"the batches have had more than {MOST_BUCKETS} shapes, and every new shape compiles the "
                    "step again, which can take minutes; pad the examples to a few lengths, as with "
                    "pad_to_multiple_of=128 of transformers",
                    stacklevel=6,
                )
        self._checked_batches.add(signature)

    def check_evaluation_batch(self, batch: PyTree) -> None:
        """Rejects a batch that holds anything but numbers."""
        for path, x in jax.tree_util.tree_leaves_with_path(batch):
            if not np.isscalar(x) or isinstance(x, str):
                checks.check_numbers(f"batch{jax.tree_util.keystr(path)}", x)

    def check_close(self, name: str, tree: PyTree) -> None:
        """Rejects arrays that differ between processes, if the mesh spans all processes."""
        if spans_all_processes(self._mesh):
            equal_values.check_close(name, tree)

    def warn_once(self, note: str) -> None:
        """Shows a warning, unless it is empty or was shown before."""
        if note and note not in self._shown_warnings:
            self._shown_warnings.add(note)
            warnings.warn(note, stacklevel=5)

    def warn_of_multiplied_state(self, params: Params, annotated: Annotations) -> None:
        """Warns once if the workers along an axis of the user's mesh take much more memory than one."""
        spec = self._spec
        user = spec.axes.user
        if user is None or user.worker_axis is None or not spec.axes.is_written_for_global_batches:
            return
        shardings = program.param_shardings(spec, user.mesh, params, annotated)
        placed = program.with_shardings(params, shardings)
        workers = user.mesh, user.worker_axis, spec.workers
        if may_multiply_state(placed, *workers):
            state = program.abstract_state(
                spec, self._mesh, params, annotated, init=self._programs.init
            )
            self.warn_once(describe_multiplied_state(state, placed, *workers))

    def check_state_once(self, params: Params) -> None:
        """Checks the state that the algorithm makes of these parameters."""
        signature = tree_signature(params)
        if signature not in self._checked_params:
            program.check_algorithm_state(self._spec, self._mesh, params)
            prepare_orbax_for(params)
            self._checked_params.add(signature)

    def check_batch(self, batch: PyTree, *, leading: int) -> None:
        """Checks the axes of the workers and of the examples."""
        execution = self._spec.execution
        batch_checks.check_not_global(self._spec, batch, leading=leading)
        own_workers = local_workers(self._mesh, self._spec.workers)
        checks.check_batch(batch, workers=self._spec.workers, leading=leading, held=own_workers)
        axes_of_batch.check(
            execution.batch_axes, batch, leading=leading, parts=execution.accumulate
        )

    def _reserved_metric_names(self, state: State) -> set[str]:
        """The names in the metrics that would overwrite an entry of aux."""
        spec = self._spec
        if spec.execution.metrics == "workers":
            return set()
        flags = {"finite"} if spec.execution.finite else set()
        if spec.algorithm.report is None:
            return flags

        over_workers = program.make_worker_map(spec, self._mesh)
        report = over_workers(spec.algorithm.report, (program.STATE_AXES,), None)
        return {*flags, *jax.eval_shape(report, state)}

    def check_loss(self, state: State, batch: PyTree, *, leading: int) -> None:
        """Traces the loss of one worker, and rejects one that is invalid or would train wrongly."""
        params = self._describe_worker(state).params
        rows = worker_traces.without_axes(batch, leading + 1)
        reserved = self._reserved_metric_names(state)
        worker_traces.check(
            self._spec, self._mesh, params, rows, taken=reserved, is_private=_is_private(state)
        )
        for finding in detectors.find_mistakes(self._trace_step(state, rows)):
            if finding.refusal:
                refuse_unless_allowed(finding.refusal, finding.warning, self._spec.execution.allow)
            else:
                self.warn_once(finding.warning)

    def describe_microbatch_effect(self, state: State, batch: PyTree) -> str:
        """Why another `accumulate` would give another model, for a checked batch of all workers."""
        rows = worker_traces.without_axes(batch, 1)
        return detectors.describe_microbatch_effect(self._trace_step(state, rows))

    def _describe_worker(self, state: State) -> _Worker:
        signature = tree_signature(state)

        def describe(state: State) -> jax.Array:
            state = offloading.fetch(state)
            model = evaluation_point(self._spec, state)
            shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), model)
            self._workers[signature] = _Worker(shapes, find_split(self._spec, state))
            return state.step

        if signature not in self._workers:
            over_workers = program.make_worker_map(self._spec, self._mesh)
            trace_flat(over_workers(describe, (program.STATE_AXES,), None), state)
        return self._workers[signature]

    def _trace_step(self, state: State, rows: PyTree) -> detectors.TracedStep:
        params, split = self._describe_worker(state)
        weights, inputs = loss_arguments(params, microbatch_shapes(self._spec, rows))
        return detectors.TracedStep(
            spec=self._spec,
            trace=worker_traces.loss_trace(self._spec, self._mesh, params, rows),
            weights=weights,
            inputs=inputs,
            try_trace=lambda spec, batch: worker_traces.try_trace(spec, self._mesh, params, batch),
            arguments=worker_traces.make_arguments(self._spec, params, rows),
            enter_mesh=partial(self._spec.axes.enter_mesh, self._mesh),
            split=split,
        )


def _is_private(state: State) -> bool:
    return bool(privacy.bounds(state.shared, state.local))


def _example_signature(signature: Signature) -> tuple[Any, ...]:
    """Reduces the signature of a batch to that of one worker's examples in one step."""
    leading, structure, *leaves = signature
    return structure, *((shape[leading + 1 :], dtype) for shape, dtype in leaves)
