"""Calls the user's loss and metrics with a model of the user's own type, and collects its state updates."""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter import annotations, manual_axes, selectors
from jaxdist.adapter.split_model import Layout, SplitModel, merge, to_evaluate
from jaxdist.adapter.structure import flatten
from jaxdist.algorithms.features.loss_scale import round_masters
from jaxdist.algorithms.features.partition import fold_in_all
from jaxdist.execution.loss import state_updates
from jaxdist.execution.loss.signatures import call_loss
from jaxdist.execution.sharding.axis_types import call_in_mesh, with_explicit_axes
from jaxdist.execution.sharding.worker_axes import NO_AXES, WorkerAxes
from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import call_traced, list_nested_jaxprs
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.annotations import wraps
from jaxdist.utils.any_mesh import tracing_without_mesh
from jaxdist.utils.keys import is_key

# The key of aux that holds the updated mutable arrays, by their index in the model.
UPDATED = "the updated state of the model"


class Weights(NamedTuple):
    """The weights at which a gradient is taken.

    Attributes:
      trained: the gradient is with respect to these.
      frozen: the frozen arrays.
    """

    trained: Params
    frozen: PyTree


class Inputs(NamedTuple):
    """What the loss of one worker reads besides its weights.

    Attributes:
      batch: this worker's examples.
      mutable: the mutable arrays.
      layout: how to merge all arrays into the model; None if the trained arrays are the model.
      step: the number of steps taken so far; None if the loss does not ask for it.
      loss_scale: the factor of the backward pass, which the loss itself does not get; None means 1.
      parts: what it knows of a whole batch that is split (`whole_batch/plan.py`); None if it needs nothing.
      dtypes: those in which it gets master weights, as `Dtypes`; None if there are none.
    """

    batch: PyTree
    mutable: PyTree
    layout: Layout | None = None
    step: Any = None
    loss_scale: Any = None
    parts: Any = None
    dtypes: Any = None


def loss_arguments(params: Params, batch: PyTree) -> tuple[Weights, Inputs]:
    """The arguments of `wrap_loss` for a split model."""
    if not isinstance(params, SplitModel):
        return Weights(params, {}), Inputs(batch, {})
    trained, frozen, mutable = params.parts()
    return Weights(trained, frozen), Inputs(batch, mutable, params.layout)


def cast_weights(
    cast: Callable[[Any], Any] | None,
    weights: Weights,
    inputs: Inputs,
    keep: tuple[Any, ...],
    teachers: Collection[int],
) -> tuple[Weights, Inputs]:
    """Casts the weights, except those of the selectors `keep`, and what the model's library calls state.

    `teachers` are the indices of the mutable arrays that are weights too. Master weights that are not cast
    get the user's dtype.
    """
    layout = inputs.layout
    masters = weights
    if inputs.dtypes is not None:
        weights = weights._replace(trained=round_masters(weights.trained, layout, inputs.dtypes))
        inputs = inputs._replace(dtypes=None)
    if cast is None:
        return weights, inputs

    exempt_ids = set()
    if layout is not None:
        frozen = layout.frozen.arrays(weights.frozen)
        exempt_ids = {id(x) for i, x in frozen.items() if layout.entries[i].is_state}
    for selector in keep:
        flat = flatten(merge(_split_model(weights, inputs)))
        exempt_ids |= {id(flat.leaves[i].value) for i in selectors.select("keep", selector, flat)}

    if layout is not None and teachers:
        arrays = layout.mutable.arrays(inputs.mutable)
        arrays |= {i: cast(arrays[i]) for i in teachers if id(arrays[i]) not in exempt_ids}
        inputs = inputs._replace(mutable=layout.mutable.build(arrays))

    def cast_weight(x: jax.Array, master: jax.Array) -> jax.Array:
        return x if id(x) in exempt_ids else cast(master)

    return jax.tree.map(cast_weight, weights, masters), inputs


def with_exact_teachers(aux: dict[str, Any], stored: Inputs, cast: Inputs) -> dict[str, Any]:
    """Undoes the cast of mutable weights that the loss returns unchanged, as transforms of NNX do."""
    if stored.layout is None or UPDATED not in aux:
        return aux

    exact = stored.layout.mutable.arrays(stored.mutable)
    rounded = stored.layout.mutable.arrays(cast.mutable)
    restored = {
        i: jnp.where(x == rounded[i].astype(x.dtype), exact[i], x.astype(exact[i].dtype))
        for i, x in aux[UPDATED].items()
        if rounded[i].dtype != exact[i].dtype
    }
    return {**aux, UPDATED: aux[UPDATED] | restored}


def wrap_loss(
    loss_fn: Callable[..., Any], axes: WorkerAxes, *, sees_mesh: bool = True, reseeds: bool = True
) -> Callable[[Weights, Inputs, jax.Array], Any]:
    """The loss as a function of `Weights` and `Inputs`; `aux[UPDATED]` has the new mutable arrays.

    Without `reseeds`, the random streams of NNX draw what they would draw under `nnx.jit`.
    """
    name = getattr(loss_fn, "__name__", "the loss")

    def call_with_model(params: Params, batch_and_step: tuple[PyTree, Any], key: jax.Array) -> Any:
        batch, step = batch_and_step
        function = partial(
            call_loss, loss_fn, step=step, takes_any_aux=axes.is_written_for_global_batches
        )
        if not isinstance(params, SplitModel):
            return _free_name_of_loss(call_user_function(function, params, batch, key))

        layout = params.layout
        arrays = params.arrays
        model = layout.structure.merge(_reseed_streams(layout, arrays, key) if reseeds else arrays)
        holders = state_updates.find_nnx_holders(model)
        _, _, mutable = params.parts()
        if not holders and jax.tree.leaves(mutable):  # Its updates must come back in a dict.
            function = partial(function, takes_any_aux=False)
        result = call_user_function(function, model, batch, key)
        if not (isinstance(result, tuple) and result and isinstance(result[-1], Mapping)):
            return result

        *value, aux = result
        updates = {x: aux[x] for x in aux if state_updates.is_update(layout, x, aux[x])}
        metrics = {x: aux[x] for x in aux if x not in updates}
        updated = state_updates.collect_updates(name, layout, arrays, updates, holders)
        if updated:
            metrics[UPDATED] = updated
        return _free_name_of_loss((*value, metrics))

    @wraps(loss_fn)
    def loss(weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        explicit = _in_context(call_with_model, partial(with_explicit_axes, axes))
        function = call_with_model if sees_mesh else _in_context(call_with_model, _without_mesh)
        return call_in_mesh(
            axes,
            function,
            _split_model(weights, inputs),
            (inputs.batch, inputs.step),
            key,
            explicit=explicit,
        )

    return loss


def _free_name_of_loss(result: Any) -> Any:
    """Drops a metric "loss" that repeats the loss. Any other, such as one term of it, becomes "aux.loss"."""
    match result:
        case loss, {"loss": metric, **others}:
            if metric is not loss:
                others["aux.loss"] = metric
            return loss, others
    return result


def _split_model(weights: Weights, inputs: Inputs) -> Params:
    """The split model, from the results of `loss_arguments`."""
    layout = inputs.layout
    return weights.trained if layout is None else layout.join(*weights, inputs.mutable)


def _without_mesh(function: Callable[..., Any]) -> Callable[..., Any]:
    """Traces a function without any mesh, and evaluates its jaxpr in the present one."""

    def call(*args: Any) -> Any:
        with tracing_without_mesh():
            shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), args)
            program, result = jax.make_jaxpr(function, return_shape=True)(*shapes)
        return call_traced(program, result, args)

    return call


def with_derivative(value: Callable[..., Any], value_and_grad: Callable[..., Any]) -> Any:
    """Gives `value(weights, inputs, key)`, whose first leaf is the loss, a precomputed gradient."""

    def backward(grads: Params, cotangents: Any) -> Any:
        scale = jax.tree.leaves(cotangents)[0]
        if isinstance(scale, float):  # `jax.linear_transpose` passes a Python number on as it is.
            scale = jnp.asarray(scale)
        scaled = jax.tree.map(lambda g: g * scale.astype(g.dtype), grads)
        return Weights(scaled, None), None, None

    loss = jax.custom_vjp(value)
    loss.defvjp(value_and_grad, backward)
    return loss


def is_own_derivative(equation: JaxprEqn) -> bool:
    """Whether an equation is the `jax.custom_vjp` of `_in_context`, whose derivative is that of its body."""
    is_custom = get_primitive_name(equation) == "custom_vjp_call"
    return is_custom and list_nested_jaxprs(equation)[0].debug_info.func_filename == __file__


def _in_context(loss: Callable[..., Any], wrap: Callable[..., Any]) -> Callable[..., Any]:
    """A loss whose gradient is also taken inside `wrap`: JAX cannot carry residuals out of another mesh."""

    def with_gradient(params: Params, batch: PyTree, key: jax.Array) -> Any:
        (trained, frozen), inputs = loss_arguments(params, batch)

        def compute_loss(trained: Params) -> Any:
            return loss(_split_model(Weights(trained, frozen), inputs), batch, key)

        return jax.value_and_grad(compute_loss, has_aux=True)(trained)

    def call(function: Any, weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        return wrap(function)(_split_model(weights, inputs), inputs.batch, key)

    differentiable = with_derivative(lambda *x: call(loss, *x), lambda *x: call(with_gradient, *x))
    return lambda params, batch, key: differentiable(*loss_arguments(params, batch), key)


def make_trained_loss(
    loss_fn: Callable[..., Any], params: Params, batch: PyTree, axes: WorkerAxes
) -> tuple[Callable[..., Any], Params, PyTree]:
    """A loss, its parameters and its batch, for a gradient of a split model outside of a trainer.

    Returns:
      The loss as a function of the trained parameters, those parameters, and a batch that also holds all
      untrained arrays.
    """
    weights, inputs = loss_arguments(params, batch)

    def loss(trained: Params, untrained: tuple[PyTree, Inputs], key: jax.Array) -> Any:
        frozen, inputs = untrained
        inputs = inputs._replace(step=jnp.int32(0))
        return wrap_loss(loss_fn, axes)(Weights(trained, frozen), inputs, key)

    return loss, weights.trained, (weights.frozen, inputs)


def on_split_model(function: Callable[..., Any], axes: WorkerAxes = NO_AXES) -> Callable[..., Any]:
    """Converts a function of a model into one of the split model, which is merged in evaluation mode."""

    def call_with_model(params: Params, *args: Any) -> Any:
        return call_user_function(function, to_evaluate(params), *args)

    @wraps(function)
    def call(params: Params, *args: Any) -> Any:
        return call_in_mesh(axes, call_with_model, params, *args)

    return call


def call_user_function(function: Callable[..., Any], model: Any, *args: Any) -> Any:
    """Calls a function with a merged model, which may name axes that the mesh lacks."""
    with annotations.restrict_axis_rules(), manual_axes.patch_libraries():
        return function(annotations.drop_foreign_constraints(model), *args)


def _reseed_streams(layout: Layout, arrays: list[Any], key: jax.Array) -> list[Any]:
    """Folds the key of the loss into the NNX streams, so that they differ by step, worker and microbatch."""
    streams = {i: x for i, x in enumerate(arrays) if layout.entries[i].is_stream and is_key(x)}
    if not streams:
        return arrays
    new = fold_in_all(streams, jax.random.bits(key))
    return [new.get(i, x) for i, x in enumerate(arrays)]
