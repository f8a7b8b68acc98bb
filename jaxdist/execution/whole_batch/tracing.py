"""Traces a loss for more examples than a part has, and describes it for the analysis."""

from typing import Any

import jax

from jaxdist.data.example_axes import LeafAxes, list_lengths
from jaxdist.execution.loss.batch_axes import find_axes, resize_shapes
from jaxdist.execution.loss.legacy_keys import find_drawn_sources
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.execution.loss.worker_traces import cast_shapes
from jaxdist.execution.step_spec import StepSpec, microbatch_shapes
from jaxdist.execution.whole_batch.layouts import PLAIN
from jaxdist.execution.whole_batch.outline import Role, Traces, list_results
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.jaxprs import list_input_types, list_output_types
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.utils.keys import is_key, may_be_raw_key
from jaxdist.utils.result_warnings import ignore_warnings


class Part:
    """The loss of one part of a worker's batch. Make it under the mesh of a worker.

    Attributes:
      spec: the step.
      weights: the shapes of the weights, as the loss gets them.
      inputs: those of its inputs.
      trace: that for these shapes.
      axes: the axis of the examples in each array of the batch.
      results: what the loss returns.
    """

    def __init__(self, spec: StepSpec, weights: Weights, inputs: Inputs) -> None:
        self.spec = spec
        batch = microbatch_shapes(spec, inputs.batch)
        inputs = inputs._replace(batch=batch, loss_scale=None, parts=None)
        self.weights, self.inputs = cast_shapes(spec, weights, inputs)
        self.trace = spec.traced.trace(self.weights, self.inputs)
        self.axes = find_axes(spec.execution.batch_axes, batch)
        self.results = list_results(self.trace, batch)

    @property
    def lengths(self) -> set[int]:
        """The numbers of examples in the arrays of the batch."""
        return set(list_lengths(self.inputs.batch, self.axes))

    def trace_larger(self, times: int, axes: LeafAxes | None = None) -> LossTrace | Exception:
        """The trace for more examples along these axes, or the error of a loss that takes no such batch."""
        batch = resize_shapes(self.inputs.batch, axes or self.axes, times=times)
        try:
            with ignore_warnings():
                arguments = cast_shapes(self.spec, self.weights, self.inputs._replace(batch=batch))
                whole = self.spec.traced.trace(*arguments, is_part=False)
        except Exception as error:  # A loss may fail for other shapes in any way.
            return error
        if jax.tree.structure(whole.result) != jax.tree.structure(self.trace.result):
            return ValueError("it returns other metrics for more examples")
        return whole

    def describe(self, whole: LossTrace, times: int, *, has_own_keys: bool = False) -> Traces:
        """What the analysis needs. With `has_own_keys`, a key in the batch differs between the parts."""
        trained = len(jax.tree.leaves(self.weights.trained))
        count = len(jax.tree.leaves(self.weights))
        keyed = set(locate_own_keys(self.weights, self.inputs))
        if has_own_keys:
            keyed.update(range(count, count + len(self.axes)))

        arguments = []
        types = [list_input_types(x.program) for x in (self.trace, whole)]
        for i, (own, larger) in enumerate(zip(*types, strict=True)):
            if own.shape != larger.shape:
                arguments.append(Value(Kind.EXAMPLES, layout=PLAIN, leaves=1 << i))
            else:
                arguments.append(
                    Value(reads_weights=i < count, is_trained=i < trained, is_keyed=i in keyed)
                )

        skipped = []
        if self.spec.is_of_run:  # A run records no rows.
            rows = dict(self.find_rows(whole))
            skipped = [i for i, x in enumerate(self.results) if x.path in rows]
        return Traces(self.trace, whole, arguments, self.results, times, True, skipped)

    def may_share_draws(self) -> bool:
        """Whether the loss draws from an argument that all parts have in common, such as the step."""
        keys = locate_own_keys(self.weights, self.inputs)
        count = len(self.trace.program.invars)
        sources = [None if i in keys else frozenset([i]) for i in range(count)]
        return draws_numbers(self.trace.program) and bool(
            find_drawn_sources(self.trace.program, sources)
        )

    def list_metrics(self) -> dict[int, Any]:
        """The path in aux of each metric that is not declared, by its index."""
        roles = Role.METRIC, Role.CARRIED
        return {i: x.path for i, x in enumerate(self.results) if x.role in roles}

    def may_have_rows(self) -> bool:
        """Whether it is worth a second trace to find out."""
        execution = self.spec.execution
        if execution.accumulate == 1 and execution.metrics == "workers":
            return False
        results = list_output_types(self.trace.program)
        lengths = [length for i in self.list_metrics() for length in results[i].shape]
        return any(length % rows == 0 for length in lengths for rows in self.lengths if rows)

    def find_rows(self, whole: LossTrace) -> tuple[tuple[tuple[Any, ...], int | None], ...]:
        """The path in aux and the axis of each array that has a row for each example."""
        rows = []
        results = [list_output_types(trace.program) for trace in (self.trace, whole)]
        for i, path in self.list_metrics().items():
            own, larger = (types[i].shape for types in results)
            if own != larger:
                axes = [axis for axis in range(len(own)) if own[axis] != larger[axis]]
                rows.append((path, axes[0] if len(own) == len(larger) else None))
        return tuple(rows)


def locate_own_keys(weights: Weights, inputs: Inputs) -> list[int]:
    """The positions of the keys that differ between the parts: those in the model's state, and the last."""
    start = len(jax.tree.leaves((weights, inputs.batch)))
    mutable = jax.tree.leaves(inputs.mutable)
    positions = [i for i, x in enumerate(mutable, start) if is_key(x) or may_be_raw_key(x)]
    return [*positions, start + len(mutable) + (inputs.step is not None)]
