"""Traces the loss and the gradient of one worker from shapes, as the step will call them."""

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from jaxdist.data.example_axes import list_lengths
from jaxdist.errors import Refused
from jaxdist.execution.loss import after_update, batch_axes
from jaxdist.execution.loss.loss_trace import LossTrace, check_loss
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights, loss_arguments
from jaxdist.execution.step_spec import StepSpec, microbatch_shapes
from jaxdist.jaxprs import Jaxpr
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys
from jaxdist.utils.result_warnings import ignore_warnings


def without_axes(tree: PyTree, count: int) -> PyTree:
    """The shapes of arrays without their first `count` axes."""
    leaves, structure = jax.tree.flatten(tree)
    shapes = jax.eval_shape(lambda leaves: leaves, leaves)
    return structure.unflatten(jax.ShapeDtypeStruct(x.shape[count:], x.dtype) for x in shapes)


def loss_trace(spec: StepSpec, mesh: Mesh, params: Params, rows: PyTree) -> LossTrace:
    """The trace of the loss for one microbatch.

    Args:
      spec: the step that calls the loss.
      mesh: the mesh of that step.
      params: the shapes of the split model.
      rows: the shapes of one worker's batch.
    """
    with spec.axes.enter_mesh(mesh):
        try:
            return spec.traced.trace(*_cast_arguments(spec, params, microbatch_shapes(spec, rows)))
        except Exception as error:
            if spec.loss.is_private:
                error.add_note("With differential privacy, the loss gets batches of one record.")
            raise


def trace_before_state(spec: StepSpec, mesh: Mesh, params: Params, batch: PyTree) -> None:
    """Traces the loss for a batch of all workers, so that a state has the loss scale that it needs."""
    with contextlib.suppress(Exception):  # The checks of the step say what is wrong.
        loss_trace(spec, mesh, params, without_axes(batch, 1))


def gradient_trace(spec: StepSpec, mesh: Mesh, params: Params, rows: PyTree) -> Jaxpr:
    """The jaxpr of one worker's gradient; the arguments are those of `loss_trace`."""
    loss_trace(spec, mesh, params, rows)

    def gradient(weights: Weights, inputs: Inputs) -> Any:
        return spec.loss.unmapped_gradient(weights, inputs, keys.key(0))

    with spec.axes.enter_mesh(mesh):
        arguments = _on_mesh(jax.sharding.get_abstract_mesh(), make_arguments(spec, params, rows))
        return jax.make_jaxpr(gradient)(*arguments)


def check(
    spec: StepSpec,
    mesh: Mesh,
    params: Params,
    rows: PyTree,
    *,
    taken: Collection[str],
    is_private: bool,
) -> None:
    """Rejects an invalid loss; see `loss_trace` and `check_loss` for the arguments."""
    execution = spec.execution
    is_private = is_private or spec.loss.is_private
    if spec.loss.is_private:
        loss_trace(spec, mesh, params, rows)

    def check_with_batch(batch: PyTree) -> dict[str, Any]:
        # A loss may use the axes over which its worker is spread, as in the step.
        with spec.axes.enter_mesh(mesh):
            arguments = _cast_arguments(spec, params, batch)
            with _explain_mixed_dtypes(spec):
                trace = spec.traced.trace(*arguments)
            return check_loss(trace, *arguments, taken=taken, is_private=is_private)

    try:
        aux = check_with_batch(microbatch_shapes(spec, rows))
    except Exception as error:
        if execution.accumulate > 1:  # The cause may be that statistics in the batch were split.
            batch_axes.check_returned(execution.batch_axes, rows, check_with_batch(rows))
        axes = batch_axes.find_axes(execution.batch_axes, rows)
        is_cut = execution.accumulate > 1 or (spec.axes.has_global_batches and spec.workers > 1)
        if is_cut and len(set(list_lengths(rows, axes))) > 1 and not isinstance(error, Refused):
            lengths = batch_axes.describe_lengths(rows, axes, parts=execution.accumulate)
            raise Refused(lengths) from error
        raise

    updated = loss_trace(spec, mesh, params, rows).result[1].get(UPDATED, {})
    with spec.axes.enter_mesh(mesh):
        after_update.check(spec.untrained.after_update, params, updated, is_private=is_private)

    is_changed = execution.accumulate > 1 or execution.compute_dtype is not None
    if is_changed and isinstance(rows, Mapping) and rows.keys() & aux.keys():
        batch_axes.check_returned(execution.batch_axes, rows, check_with_batch(rows))


@contextlib.contextmanager
def _explain_mixed_dtypes(spec: StepSpec) -> Iterator[None]:
    try:
        yield
    except TypeError as error:
        if spec.execution.compute_dtype is not None and "float32" in str(error):
            error.add_note(
                "compute_dtype casts the weights and the batch, but not the arrays that the loss makes, such "
                "as noise or an initial state. Cast what goes into a layer: y.astype(x.dtype), where x is an "
                "array of the batch or a weight."
            )
        raise


def try_trace(spec: StepSpec, mesh: Mesh, params: Params, batch: PyTree) -> LossTrace | None:
    """A trace that the step does not need, with which a check confirms a suspicion; None if it fails."""
    try:
        with ignore_warnings(), spec.axes.enter_mesh(mesh):
            return spec.traced.trace(*_cast_arguments(spec, params, batch), is_part=False)
    except Exception:  # A loss may fail for other shapes or dtypes in any way.
        return None


def make_arguments(spec: StepSpec, params: Params, batch: PyTree) -> tuple[Weights, Inputs]:
    """The shapes of the arguments of the loss, before any cast."""
    weights, inputs = loss_arguments(params, batch)
    if spec.traced.takes_step:
        inputs = inputs._replace(step=jax.ShapeDtypeStruct((), "int32"))
    return weights, inputs


def _cast_arguments(spec: StepSpec, params: Params, batch: PyTree) -> tuple[Weights, Inputs]:
    return cast_shapes(spec, *make_arguments(spec, params, batch))


def cast_shapes(spec: StepSpec, weights: Weights, inputs: Inputs) -> tuple[Weights, Inputs]:
    """The shapes with which the loss is traced for these arguments, under the current mesh."""
    arguments = weights, inputs
    if spec.execution.compute_dtype is not None or inputs.dtypes is not None:
        arguments = jax.eval_shape(spec.loss.cast, *arguments)
    return _on_mesh(jax.sharding.get_abstract_mesh(), arguments)


def _on_mesh(mesh: AbstractMesh, shapes: PyTree) -> PyTree:
    """Shapes on the mesh of a worker. Equinox compares the mesh of an array with that of its update."""
    replicated = NamedSharding(mesh, PartitionSpec())
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=replicated), shapes
    )
