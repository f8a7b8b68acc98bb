"""Loss and gradient of one worker: microbatches, mixed precision, idle workers."""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.data.example_axes import (
    LeafAxes,
)
from jaxdist.execution.loss import counters, declared_metrics, late_rounding
from jaxdist.execution.loss.mixed_precision import mark_kept_entries
from jaxdist.execution.loss.model_calls import (
    UPDATED,
    Inputs,
    Weights,
    cast_weights,
    with_derivative,
    with_exact_teachers,
)
from jaxdist.execution.microbatches import average_over_microbatches
from jaxdist.execution.whole_batch.plan import OWNS
from jaxdist.jaxprs.questions import (
    OWN_FOLDER,
    Answer,
    has_custom_derivative,
    has_nonlinear_gradient,
)
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import upcast
from jaxdist.worker.sequential_vmap import isolate

LossAndAux = tuple[jax.Array, dict[str, Any]]
# The user's loss has one of several signatures; see `loss/signatures.py`.
Loss = Callable[..., Any]
GradientFn = Callable[[Weights, Inputs, jax.Array], tuple[LossAndAux, Params]]


class LocalLoss(NamedTuple):
    """Loss and gradient of one worker on its own batch; none of these functions communicates.

    Attributes:
      value: `value(weights, inputs, key)` -> the loss.
      gradient: `gradient(weights, inputs, key)` -> `((loss, aux), grads)`. Aux also holds the model's updated
        mutable arrays.
      mean_gradient: the same at parameters that all workers share, with `(grads, values)` in place of
        `grads`: the means over the workers of this device of their gradients, computed as one gradient of all
        their examples, and of their losses and aux.
      cast: `cast(weights, inputs)` -> both in the dtype in which the loss gets them.
      unmapped_gradient: `gradient`, for a trace outside the map over workers.
      call: `call(function, weights, inputs, key)` calls any function like the loss, in its precision.
      map_parts: the same for each microbatch; returns the mean, or merges what is declared.
      plans: those of `whole_batch/planning.py` so far; None if the loss is not the one that is traced.
      is_private: whether `gradient` is that of DP-SGD. The algorithm must then see nothing else of the batch.
    """

    value: Callable[[Weights, Inputs, jax.Array], jax.Array]
    gradient: GradientFn
    mean_gradient: GradientFn
    cast: Callable[[Weights, Inputs], tuple[Weights, Inputs]]
    unmapped_gradient: GradientFn
    call: Callable[..., Any]
    map_parts: Callable[..., Any]
    plans: dict[Any, Any] | None = None
    is_private: bool = False


def local_loss(
    loss_of_inputs: Callable[[Weights, Inputs, jax.Array], Any],
    *,
    microbatches: int,
    dtype: Any,
    find_axes: Callable[[PyTree], LeafAxes],
    keep_dtype: tuple[Any, ...] = (),
    keep_batch: Any = (),
    teachers: Callable[[Weights, Inputs], Collection[int]] = lambda *_: (),
    private: Callable[..., Any] | None = None,
    returns_rows: bool = True,
) -> LocalLoss:
    """The loss and gradient of one worker, over the whole batch or accumulated over microbatches.

    Args:
      loss_of_inputs: `(weights, inputs, key) -> (loss, aux)`; see `TracedLoss`.
      microbatches: their number. Loss, aux and gradient are averaged over them in float32 or wider.
      dtype: dtype to which floating parameters and examples are cast; None: no cast.
      find_axes: `find_axes(batch)` -> the axis of the examples in each leaf. Leaves without examples are
        passed whole to every microbatch.
      keep_dtype: the selectors of the parameters that are not cast.
      keep_batch: the names of the entries of the batch that are not cast.
      teachers: returns the indices of the mutable arrays that are cast like parameters.
      private: `private(loss, weights, inputs, key)` replaces the gradient; see `private_gradient`.
      returns_rows: whether aux keeps the values of `jd.metrics.Rows`, which hold all microbatches in memory.
    """

    def find_input_axes(inputs: Inputs, leading: int) -> LeafAxes:
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape[leading:], x.dtype), inputs.batch
        )
        other_leaves = jax.tree.leaves(
            (inputs.mutable, inputs.step, inputs.loss_scale, inputs.parts)
        )
        return [*find_axes(shapes), *(None for _ in other_leaves)]

    def cast(weights: Weights, inputs: Inputs) -> tuple[Weights, Inputs]:
        inputs = inputs._replace(loss_scale=None)
        cast_array = None if dtype is None else partial(_cast, dtype=dtype)
        teacher_indices = teachers(weights, inputs)
        weights, inputs = cast_weights(cast_array, weights, inputs, keep_dtype, teacher_indices)
        if cast_array is None:
            return weights, inputs
        marks = zip(
            find_axes(inputs.batch), mark_kept_entries(keep_batch, inputs.batch), strict=True
        )
        is_cast = [axis is not None and not is_kept for axis, is_kept in marks]
        return weights, inputs._replace(batch=_map_marked(cast_array, inputs.batch, is_cast))

    def call_cast(function: Loss, stored: Any, cast: Any, key: jax.Array) -> Any:
        return (
            function(*cast, key)
            if dtype is None
            else late_rounding.call(function, stored, cast, key)
        )

    def call(function: Loss, weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        with worker.forbid_communication():
            return call_cast(function, (weights, inputs), cast(weights, inputs), key)

    def part_loss(weights: Weights, inputs: Inputs, key: jax.Array) -> LossAndAux:
        parts = inputs.parts
        if parts is None or parts.plan is None:
            return loss_of_inputs(weights, inputs._replace(parts=None), key)
        return parts.plan.call(weights, inputs, key)

    @partial(jax.jit, inline=True)  # It is traced once, whoever calls it.
    def microbatch_loss(weights: Weights, inputs: Inputs, key: jax.Array) -> LossAndAux:
        compute_weights, compute_inputs = cast(weights, inputs)
        with worker.forbid_communication():
            loss, aux = call_cast(
                part_loss, (weights, inputs), (compute_weights, compute_inputs), key
            )

        aux = with_exact_teachers(aux, inputs, compute_inputs)
        if inputs.parts is not None:
            aux = declared_metrics.declare_rows(aux, inputs.parts.rows)
        if not returns_rows:
            aux = declared_metrics.drop_rows(aux) | {x: aux[x] for x in aux if x == OWNS}
        if microbatches > 1:
            aux = _cast_for_averaging(inputs.batch, aux)
        return upcast(loss), aux

    def accumulate(
        function: Callable[..., PyTree],
        weights: Weights,
        inputs: Inputs,
        key: jax.Array,
        *,
        axis: int = 0,
    ) -> PyTree:
        """The mean of `function(weights, inputs, key)` over the microbatches."""

        def call_part(inputs: Inputs, key: jax.Array, number: jax.Array | int) -> PyTree:
            if inputs.parts is not None:
                inputs = inputs._replace(
                    parts=replace(inputs.parts, number=inputs.parts.number + number)
                )
            return function(weights, inputs, key)

        return average_over_microbatches(
            call_part,
            inputs,
            key,
            example_axes=find_input_axes(inputs, axis),
            count=microbatches,
            axis=axis,
        )

    def gradient(weights: Weights, inputs: Inputs, key: jax.Array) -> tuple[LossAndAux, Params]:
        return accumulate(_value_and_grad(microbatch_loss), weights, inputs, key)

    if private is None:
        worker_gradient = isolate(gradient)
    else:
        worker_gradient = isolate(partial(private, microbatch_loss))

    def loss_without_aux(weights: Weights, inputs: Inputs, key: jax.Array) -> jax.Array:
        loss, _ = microbatch_loss(weights, inputs, key)
        return loss

    def value(weights: Weights, inputs: Inputs, key: jax.Array) -> jax.Array:
        if microbatches == 1 and not worker.is_reproducible():
            return loss_without_aux(weights, inputs, key)

        def mean_loss(weights: Weights, inputs: Inputs, key: jax.Array) -> jax.Array:
            return accumulate(loss_without_aux, weights, inputs, key)

        def value_and_grad(*args: Any) -> tuple[jax.Array, Params]:
            (loss, _), grads = worker_gradient(*args)
            return loss, grads

        # JAX's derivative would keep all microbatches in memory, and give each the cotangent of a mean.
        return with_derivative(isolate(mean_loss), value_and_grad)(weights, inputs, key)

    def lanes_loss(weights: Weights, inputs: Inputs, keys: jax.Array):
        """The mean loss of the workers of a device, leaves `[lanes, ...]`, and the loss and aux of each."""
        losses, aux = jax.vmap(microbatch_loss, (None, 0, 0))(weights, inputs, keys)
        return losses.mean(), (losses, aux)

    def lanes_gradient(weights: Weights, inputs: Inputs, keys: jax.Array):
        """The loss and aux of each worker of a device, and the mean of their gradients."""
        if _has_linear_gradient(partial(accumulate, lanes_loss, axis=1), weights, inputs, keys):
            differentiate = _value_and_grad(lanes_loss)
            (_, per_worker), grads = accumulate(differentiate, weights, inputs, keys, axis=1)
            return per_worker, grads

        per_worker, grads = jax.vmap(gradient, (None, 0, 0))(weights, inputs, keys)
        return per_worker, jax.tree.map(_average_over_lanes, grads)

    return LocalLoss(
        value=value,
        gradient=worker_gradient,
        mean_gradient=_make_mean_gradient(worker_gradient, lanes_gradient),
        cast=cast,
        unmapped_gradient=gradient,
        call=call,
        map_parts=lambda function, *arguments: accumulate(partial(call, function), *arguments),
        is_private=private is not None,
    )


def _cast_for_averaging(batch: PyTree, aux: dict[str, Any]) -> dict[str, Any]:
    """The aux of a microbatch in the dtypes of its mean; integers among the mutable arrays stay integers."""
    metrics = jax.tree.map(jnp.asarray, {name: x for name, x in aux.items() if name != UPDATED})
    metrics, declared = declared_metrics.split(metrics)
    metrics = declared_metrics.fill(counters.others_as_floats(batch, metrics), declared)
    if UPDATED not in aux:
        return metrics

    updated = {i: x.astype(jnp.float32) if x.dtype == bool else x for i, x in aux[UPDATED].items()}
    return {**metrics, UPDATED: updated}


def _value_and_grad(function: Callable[..., Any]) -> Callable[..., Any]:
    """`jax.value_and_grad` with respect to the trained weights, of a function that also returns aux."""

    def differentiate(weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        def call_with_trained(trained: Params) -> Any:
            return function(Weights(trained, weights.frozen), inputs, key)

        if inputs.loss_scale is None:
            return jax.value_and_grad(call_with_trained, has_aux=True)(weights.trained)

        scale = inputs.loss_scale.min()  # Workers that compute one gradient have the same scale.
        loss, backward, aux = jax.vjp(call_with_trained, weights.trained, has_aux=True)
        (grads,) = backward(scale.astype(loss.dtype))
        return (loss, aux), jax.tree.map(partial(_unscale, scale=scale), grads)

    return differentiate


def _unscale(grad: jax.Array, *, scale: jax.Array) -> jax.Array:
    wide = upcast(grad)
    return (wide / scale.astype(wide.dtype)).astype(grad.dtype)


def _has_linear_gradient(loss: Callable[..., Any], weights: Weights, *args: Any) -> bool:
    """Whether the gradient of the workers' mean loss is known to be the mean of their gradients."""

    def with_tangent(weights: Weights, *args: Any) -> Any:
        def compute_loss(trained: Params) -> Any:
            return loss(Weights(trained, weights.frozen), *args)

        primals = (weights.trained,)
        return jax.jvp(compute_loss, primals, primals, has_aux=True)

    program = jax.make_jaxpr(loss)(weights, *args)
    answer = has_nonlinear_gradient(program)
    if answer is Answer.NO and has_custom_derivative(program, trusted=OWN_FOLDER) is Answer.YES:
        # Only differentiation shows the primitives in the rule of a `jax.custom_jvp`.
        try:
            answer = has_nonlinear_gradient(jax.make_jaxpr(with_tangent)(weights, *args))
        except TypeError, NotImplementedError:  # The rule can only be transposed.
            return False
    return answer is Answer.NO


def _make_mean_gradient(worker_gradient: GradientFn, lanes_gradient: GradientFn) -> GradientFn:
    """`LocalLoss.mean_gradient`, from the gradient of a worker and that of all workers of a device."""

    def alone(weights: Weights, arguments: PyTree):
        values, grads = worker_gradient(weights, *arguments)
        return values, (grads, values)

    def block(weights: Weights, arguments: PyTree):
        values, grads = lanes_gradient(weights, *arguments)
        return values, (grads, jax.tree.map(_average_over_lanes, values))

    def mean_gradient(weights: Weights, inputs: Inputs, key: jax.Array):
        return worker.together(alone, block, weights, (inputs, key))

    return mean_gradient


def where_active(
    compute: Callable[[Params], Any], point: Params, *, active: jax.Array | None, alone: bool
) -> Any:
    """`compute(point)` if the worker is active, else zeros.

    An idle worker with its own device computes nothing (`lax.cond`). Workers that share a device are
    vmapped and run in lockstep, so their result is computed and then masked.
    """
    if active is None:
        return compute(point)

    def idle(point: Params) -> Any:
        shapes = jax.eval_shape(compute, point)
        return worker.vary(jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), shapes))

    if alone:
        return lax.cond(active, compute, idle, point)
    return jax.tree.map(lambda x: jnp.where(active, x, jnp.zeros_like(x)), compute(point))


def _map_marked(
    function: Callable[[jax.Array], jax.Array], tree: PyTree, marks: list[bool]
) -> PyTree:
    """Applies a function to the leaves whose mark is true."""
    leaves, structure = jax.tree.flatten(tree)
    leaves = [function(x) if is_marked else x for x, is_marked in zip(leaves, marks, strict=True)]
    return jax.tree.unflatten(structure, leaves)


def _cast(x: jax.Array, *, dtype: Any) -> jax.Array:
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return x
    return x.astype(dtype)


def _average_over_lanes(x: jax.Array) -> jax.Array:
    dtype = x.dtype if jnp.issubdtype(x.dtype, jnp.inexact) else jnp.float32
    total = worker.ordered_sum(x.astype(worker.accumulation_dtype(dtype)))
    return (total / len(x)).astype(dtype)
