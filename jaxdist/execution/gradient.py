"""Loss and gradient of one worker: microbatches, mixed precision, idle workers."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.execution.loss import counters, exact_tables
from jaxdist.execution.loss.model_calls import (
    UPDATED,
    Inputs,
    Weights,
    cast_weights,
    with_derivative,
    with_exact_teachers,
)
from jaxdist.jaxprs.questions import (
    OWN_FOLDER,
    Answer,
    has_custom_derivative,
    has_nonlinear_gradient,
)
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker import layout
from jaxdist.worker.precision import widened
from jaxdist.worker.sequential_vmap import isolated

Loss = Callable[[Params, PyTree, jax.Array], tuple[jax.Array, dict[str, Any]]]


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
      is_private: whether `gradient` is that of DP-SGD. The algorithm must then see nothing else of the batch.
    """

    value: Callable[[Weights, Inputs, jax.Array], jax.Array]
    gradient: Callable[
        [Weights, Inputs, jax.Array], tuple[tuple[jax.Array, dict[str, Any]], Params]
    ]
    mean_gradient: Callable[
        [Weights, Inputs, jax.Array], tuple[tuple[jax.Array, dict[str, Any]], Params]
    ]
    cast: Callable[[Weights, Inputs], tuple[Weights, Inputs]]
    unmapped_gradient: Callable[[Weights, Inputs, jax.Array], Any]
    is_private: bool = False


def local_loss(
    loss_of_inputs: Callable[[Weights, Inputs, jax.Array], Any],
    *,
    parts: int,
    dtype: Any,
    examples: Callable[[PyTree], list[bool]],
    keep_dtype: tuple[Any, ...] = (),
    teachers: Callable[[Weights, Inputs], Collection[int]] = lambda *_: (),
    private: Callable[..., Any] | None = None,
) -> LocalLoss:
    """The loss and gradient of one worker, over the whole batch or accumulated over microbatches.

    Args:
      loss_of_inputs: `(weights, inputs, key) -> (loss, aux)`; see `TracedLoss`.
      parts: number of microbatches. Loss, aux and gradient are averaged over them in float32 or wider.
      dtype: dtype to which floating parameters and examples are cast; None: no cast.
      examples: `examples(batch)` -> for each leaf whether it holds examples. Leaves without examples are
        passed whole to every microbatch.
      keep_dtype: the selectors of the parameters that are not cast.
      teachers: returns the indices of the mutable arrays that are cast like parameters.
      private: `private(loss, weights, inputs, key)` replaces the gradient; see `private_gradient`.
    """

    def held(inputs: Inputs) -> list[bool]:
        return [
            *examples(inputs.batch),
            *[False] * len(jax.tree.leaves((inputs.mutable, inputs.step))),
        ]

    def cast(weights: Weights, inputs: Inputs) -> tuple[Weights, Inputs]:
        narrow = partial(_cast, dtype=dtype)
        chosen = teachers(weights, inputs)
        weights, inputs = cast_weights(narrow, weights, inputs, keep_dtype, chosen)
        return weights, _map_chosen(held(inputs), narrow, inputs)

    @partial(jax.jit, inline=True)  # traced once, whoever calls it
    def microbatch_loss(weights: Weights, inputs: Inputs, key: jax.Array):
        narrow = cast(weights, inputs)
        with worker.forbid_communication():
            loss, aux = exact_tables.call(loss_of_inputs, weights, *narrow, key)
        aux = with_exact_teachers(aux, inputs, narrow[1])
        if parts > 1:
            aux = _to_average(inputs.batch, aux)
        return widened(loss), aux

    def of_workers(weights: Weights, inputs: Inputs, keys: jax.Array):
        """The mean loss of several workers, leaves `[workers, ...]`, and the loss and aux of each."""
        losses, aux = jax.vmap(microbatch_loss, (None, 0, 0))(weights, inputs, keys)
        return losses.mean(), (losses, aux)

    def gradient(weights: Weights, inputs: Inputs, key: jax.Array):
        of_part = partial(_value_and_grad(microbatch_loss), weights)
        return _mean_of_microbatches(of_part, inputs, key, held(inputs), count=parts)

    of_one = isolated(partial(private, microbatch_loss) if private else gradient)

    def value(weights: Weights, inputs: Inputs, key: jax.Array) -> jax.Array:
        if parts == 1 and not worker.is_reproducible():
            return microbatch_loss(weights, inputs, key)[0]

        def mean_loss(weights: Weights, inputs: Inputs, key: jax.Array) -> jax.Array:
            def of_part(inputs: Inputs, key: jax.Array) -> jax.Array:
                return microbatch_loss(weights, inputs, key)[0]

            return _mean_of_microbatches(of_part, inputs, key, held(inputs), count=parts)

        def value_and_grad(*given: Any) -> tuple[jax.Array, Params]:
            (loss, _), grads = of_one(*given)
            return loss, grads

        # JAX's derivative would keep all microbatches in memory, and give each the cotangent of a mean.
        return with_derivative(isolated(mean_loss), value_and_grad)(weights, inputs, key)

    def gradient_of_workers(weights: Weights, inputs: Inputs, keys: jax.Array):
        of_parts = partial(_mean_of_microbatches, held=held(inputs), count=parts, axis=1)
        if not _has_linear_gradient(
            lambda x, *rest: of_parts(partial(of_workers, x), *rest), weights, inputs, keys
        ):
            each, grads = jax.vmap(gradient, (None, 0, 0))(weights, inputs, keys)
            return each, jax.tree.map(_mean_of_workers, grads)
        (_, each), grads = of_parts(partial(_value_and_grad(of_workers), weights), inputs, keys)
        return each, grads

    of_device = _mean_gradient(of_one, gradient_of_workers)
    return LocalLoss(value, of_one, of_device, cast, gradient, private is not None)


def _to_average(batch: PyTree, aux: dict[str, Any]) -> dict[str, Any]:
    """The aux of a microbatch in the dtypes of its mean; integers among the mutable arrays stay integers."""
    metrics = jax.tree.map(jnp.asarray, {name: x for name, x in aux.items() if name != UPDATED})
    metrics = counters.others_as_floats(batch, metrics)
    if UPDATED not in aux:
        return metrics
    updated = {i: x.astype(jnp.float32) if x.dtype == bool else x for i, x in aux[UPDATED].items()}
    return {**metrics, UPDATED: updated}


def _value_and_grad(function: Callable[..., Any]) -> Callable[..., Any]:
    """`jax.value_and_grad` with respect to the trained weights, of a function that also returns aux."""

    def of(weights: Weights, *args: Any) -> Any:
        def of_trained(trained: Params) -> Any:
            return function(Weights(trained, weights.frozen), *args)

        return jax.value_and_grad(of_trained, has_aux=True)(weights.trained)

    return of


def _has_linear_gradient(loss: Callable[..., Any], weights: Weights, *args: Any) -> bool:
    """Whether the gradient of the workers' mean loss is known to be the mean of their gradients."""

    def with_tangent(weights: Weights, *args: Any) -> Any:
        at = (weights.trained,)
        return jax.jvp(lambda x: loss(Weights(x, weights.frozen), *args), at, at, has_aux=True)

    program = jax.make_jaxpr(loss)(weights, *args)
    answer = has_nonlinear_gradient(program)
    if answer is Answer.NO and has_custom_derivative(program, trusted=OWN_FOLDER) is Answer.YES:
        # Only differentiation shows the primitives in the rule of a `jax.custom_jvp`.
        try:
            answer = has_nonlinear_gradient(jax.make_jaxpr(with_tangent)(weights, *args))
        except (TypeError, NotImplementedError):  # The rule can only be transposed.
            return False
    return answer is Answer.NO


def _mean_gradient(
    of_one: Callable[..., Any], of_workers: Callable[..., Any]
) -> Callable[..., Any]:
    """`LocalLoss.mean_gradient`, from the gradient of a worker and that of all workers of a device."""

    def alone(weights: Weights, mine: PyTree):
        values, grads = of_one(weights, *mine)
        return values, (grads, values)

    def block(weights: Weights, mine: PyTree):
        values, grads = of_workers(weights, *mine)
        return values, (grads, jax.tree.map(_mean_of_workers, values))

    def mean_gradient(weights: Weights, inputs: Inputs, key: jax.Array):
        return worker.together(alone, block, weights, (inputs, key))

    return mean_gradient


Part = Callable[[list[Any], jax.Array], tuple[PyTree, jax.Array]]


def _microbatches(
    batch: PyTree, key: jax.Array, held: list[bool], *, count: int, axis: int = 0
) -> tuple[PyTree, Part]:
    """Splits a batch into microbatches for a scan.

    Args:
      batch: leaves with their examples along `axis`.
      key: the key, or with `axis=1` one key per worker; folded with the index of the microbatch.
      held: for each leaf whether it holds examples.
      count: number of microbatches.
      axis: 0 for one worker, 1 for leaves `[workers, examples, ...]`.

    Returns:
      The values to scan over, and a function from one of their elements to its microbatch and key.
    """
    leaves, structure = jax.tree.flatten(batch)

    def split(x: jax.Array) -> jax.Array:
        each = x.shape[axis] // count
        x = jnp.moveaxis(x.reshape(*x.shape[:axis], count, each, *x.shape[axis + 1 :]), axis, 0)
        if (devices := layout.axes().get("fsdp")) is None or each % devices:
            return x
        # Otherwise each microbatch stays on the few devices that hold its rows.
        return lax.with_sharding_constraint(x, jax.P(*[None] * (axis + 1), "fsdp"))

    def part(rows: list[Any], number: jax.Array) -> tuple[PyTree, jax.Array]:
        remaining = iter(rows)
        mine = [next(remaining) if of else x for x, of in zip(leaves, held, strict=True)]
        fold = jax.random.fold_in if axis == 0 else jax.vmap(jax.random.fold_in, (0, None))
        return jax.tree.unflatten(structure, mine), fold(key, number)

    return ([split(x) for x, of in zip(leaves, held, strict=True) if of], jnp.arange(count)), part


def _mean_of_microbatches(
    of_part: Callable[[PyTree, jax.Array], PyTree],
    batch: PyTree,
    key: jax.Array,
    held: list[bool],
    *,
    count: int,
    axis: int = 0,
) -> PyTree:
    """The mean of `of_part(batch, key)` over all microbatches, in sequence, summed in float32 or wider.

    The mean of integers is rounded to an integer.
    """
    if count == 1:
        return of_part(batch, key)
    over, part = _microbatches(batch, key, held, count=count, axis=axis)

    def term(x: jax.Array) -> jax.Array:
        return worker.integer_terms(x, count) if counters.is_integer(x) else widened(x)

    def mean(total: jax.Array, x: jax.ShapeDtypeStruct) -> jax.Array:
        if counters.is_integer(x):
            return worker.integer_mean_of(total, count, x.dtype)
        return (total / count).astype(x.dtype)

    def add(sums: PyTree, element: Any) -> tuple[PyTree, None]:
        new = of_part(*part(*element))
        return jax.tree.map(lambda s, x: s + term(x), sums, new), None

    shapes = jax.eval_shape(lambda element: of_part(*part(*element)), _first(over))
    terms = jax.eval_shape(lambda tree: jax.tree.map(term, tree), shapes)
    sums, _ = lax.scan(add, jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), terms), over)
    return jax.tree.map(mean, sums, shapes)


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


def _map_chosen(chosen: list[bool], of: Callable[[Any], Any], tree: PyTree) -> PyTree:
    """Applies `of` to the chosen leaves."""
    leaves, structure = jax.tree.flatten(tree)
    made = [of(x) if this else x for this, x in zip(chosen, leaves, strict=True)]
    return jax.tree.unflatten(structure, made)


def _first(elements: PyTree) -> PyTree:
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), elements)


def _cast(x: Any, *, dtype: Any) -> Any:
    return x if dtype is None or not jnp.issubdtype(x.dtype, jnp.floating) else x.astype(dtype)


def _mean_of_workers(x: jax.Array) -> jax.Array:
    dtype = x.dtype if jnp.issubdtype(x.dtype, jnp.inexact) else jnp.float32
    total = worker.ordered_sum(x.astype(worker.accumulation_dtype(dtype)))
    return (total / len(x)).astype(dtype)
