"""Checks of parameters, states, batches and losses, before anything is compiled."""

import contextlib
import os
import warnings
from collections.abc import Callable, Collection, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Literal, jaxprs_in_params

from jaxdist import keys, worker
from jaxdist.adapter.roles import NOTHING, Untrained
from jaxdist.adapter.split_model import SplitModel, split
from jaxdist.algorithms.base import Algorithm, Params, State, check_real
from jaxdist.algorithms.jaxprs import pruned
from jaxdist.errors import Refused
from jaxdist.execution.dropped_statistics import STATISTICS, check_returned, written_statistics
from jaxdist.execution.model_calls import UPDATED, Inputs, Weights

PyTree = Any
JAX_FOLDER = os.path.dirname(jax.__file__) + os.sep


def check_metrics(metrics: Any) -> None:
    """Refuses a `metrics` argument other than "mean" and "workers"."""
    if metrics not in ("mean", "workers"):
        raise Refused(
            f'metrics={metrics!r}: expected "mean" for means over workers, or "workers" for the values of '
            'each worker; write metrics="mean"'
        )


def check_algorithm(algorithm: Any) -> None:
    """Refuses anything but an `Algorithm`; the message explains how to wrap an optax optimizer."""
    if isinstance(algorithm, Algorithm):
        if not isinstance(algorithm.name, str) or not algorithm.name:
            raise Refused(
                f"the algorithm has name={algorithm.name!r}: expected a non-empty string; "
                'write Algorithm(name="my_method", init=...), all fields by name'
            )
        return
    if hasattr(algorithm, "init") and hasattr(algorithm, "update"):
        raise Refused(
            "jd.execute was given an optax optimizer, which does not say how workers agree; "
            "write jd.execute(jd.all_reduce(optimizer), loss_fn, workers=...)"
        )
    raise Refused(
        f"jd.execute was given {algorithm!r}, which is not a jaxdist Algorithm; "
        "write for example jd.all_reduce(optax.sgd(0.1))"
    )


def check_clock(clock: Any, network: Any, workers: Any) -> None:
    """Refuses a network without a clock, and a clock for another number of workers."""
    if clock is None and network is not None:
        raise Refused(
            f"network={network!r} needs a clock that times the gradients; "
            "write clock=jd.clock.constant(workers, seconds=...) as well"
        )
    if clock is not None and getattr(clock, "size", workers) != workers:
        raise Refused(
            f"clock={clock!r} is for {clock.size} workers, but the run has {workers}; write a clock for "
            f"{workers} workers, or workers={clock.size}"
        )


def as_params(params: Params, untrained: Untrained = NOTHING) -> Params:
    """Splits a model into JAX arrays; refuses a state, an empty pytree, and weights without a gradient.

    Arrays that are not trained may have any dtype.
    """
    if isinstance(params, State):
        raise Refused(
            "got a trainer's state instead of parameters: expected the arrays of one model; write "
            "trainer.readout(state)"
        )

    def of(path: Any, x: Any) -> jax.Array:
        try:
            array = jnp.asarray(x)
        except (TypeError, ValueError) as error:
            raise Refused(
                f"the parameter params{jax.tree_util.keystr(path)} is {type(x).__name__} {x!r}: expected an "
                "array of numbers; pass only trainable arrays to init"
            ) from error
        if not jnp.issubdtype(array.dtype, jnp.inexact):
            raise Refused(
                f"the parameter params{jax.tree_util.keystr(path)} is {array.dtype}{list(array.shape)} and "
                "has no gradient: expected floating-point numbers; write jnp.float32(...) to train it, or "
                "name its entry: frozen=(...) if it never changes, mutable=(...) if the loss returns it"
            )
        return _without_weak_type(array)

    model = split(params, untrained)
    if not jax.tree.leaves(model):
        raise Refused(
            f"params={params!r} holds no arrays; pass the parameters of the model to trainer.init"
        )
    trained, *others = model.parts() if isinstance(model, SplitModel) else (model,)
    arrays = jax.tree_util.tree_map_with_path(of, trained)
    check_real(arrays)
    return (
        model.layout.join(arrays, *jax.tree.map(_without_weak_type, others)) if others else arrays
    )


def _without_weak_type(x: Any) -> jax.Array:
    """The array of a Python scalar would have a weak type, and so another type than after a step."""
    array = jnp.asarray(x)
    return array if keys.is_key(array) else jax.lax.convert_element_type(array, array.dtype)


def check_state(state: Any) -> None:
    """Refuses anything but a state, and a donated state, which would crash the process in the next step."""
    if not isinstance(state, State):
        raise Refused(
            f"got {type(state).__name__} instead of a trainer's state: expected the state returned by "
            "trainer.init or trainer.step; write state = trainer.init(params)"
        )
    if any(map(is_deleted, jax.tree.leaves(state))):
        raise Refused(
            "the arrays of this state are deleted, because trainer.step donates its state; continue with the "
            "returned state, state, metrics = trainer.step(state, batch), or copy the state before the step "
            "with jax.tree.map(jnp.copy, state)"
        )


def without_derivative(state: State) -> State:
    """The same state; a derivative with respect to it is refused."""
    if not any(isinstance(x, Tracer) for x in jax.tree.leaves(state)):
        return state
    same = jax.custom_jvp(lambda state: state)
    same.defjvp(_refuse_derivative)
    return same(state)


def _refuse_derivative(*_: Any) -> Any:
    raise Refused(
        "jax.grad, or another derivative, was taken through trainer.step, which has none: differentiate the "
        "loss itself, or write the steps as a loop over optax updates"
    )


def is_deleted(x: Any) -> bool:
    """Whether a step has donated an array."""
    return not isinstance(x, Tracer) and hasattr(x, "is_deleted") and x.is_deleted()


def check_batch(batch: PyTree, *, workers: int, leading: int, held: Collection[int] = ()) -> None:
    """Refuses a batch whose leaves are not `[workers, ...]` or, with `leading`, `[steps, workers, ...]`.

    Args:
      batch: arrays or shapes.
      workers: the number of workers.
      leading: number of axes before the worker axis.
      held: the workers of this process, if it may have the rows of these only.
    """
    counts = {workers, len(held) or workers}
    seen = {np.shape(x)[leading] for x in jax.tree.leaves(batch) if np.ndim(x) > leading}
    axes = "[steps, workers, ...]" if leading else "[workers, ...]"
    leaves = jax.tree_util.tree_flatten_with_path(batch)[0]
    if not leaves:
        raise Refused(f"the batch {batch!r} holds no arrays: expected leaves {axes}")
    for path, x in leaves:
        name = f"batch{jax.tree_util.keystr(path)}"
        check_numbers(name, x)
        shape = np.shape(x)
        if len(shape) <= leading or shape[leading] not in counts or len(seen) > 1:
            each = (*shape[:leading], workers, -1, *shape[leading + 1 :])
            cure = (
                f"reshape the examples, a multiple of {workers}, to {each}"
                if len(shape) > leading
                else f"give each worker its own: np.stack([x] * {workers}, {leading})"
            )
            raise Refused(
                f"{name} has shape {shape}, but its leading axes must be {axes} with {workers} workers; "
                f"{cure}"
            )
    if leading and len({np.shape(x)[0] for _, x in leaves}) > 1:
        raise Refused(
            f"the leaves of the batches have different numbers of steps: "
            f"{sorted({np.shape(x)[0] for _, x in leaves})}; stack every leaf to {axes}"
        )


def check_numbers(name: str, x: Any) -> None:
    """Refuses a leaf of a batch that is not an array of numbers or random keys."""
    if isinstance(x, np.ndarray | np.generic | jax.Array | jax.ShapeDtypeStruct):
        if getattr(x.dtype, "kind", "") in {*"OSUMm"}:
            raise Refused(f"{name} has type {x.dtype}: expected numbers; encode it first")
        return
    kind = type(x).__name__
    if isinstance(x, bool | int | float | complex | str):
        what, cure = f"the {kind} {x!r}", "np.asarray(rows), because JAX treats a list as a pytree"
    else:
        what, cure = f"a {kind}", ".numpy()" if hasattr(x, "numpy") else "np.asarray(...)"
    raise Refused(f"{name} is {what}: expected an array of NumPy or JAX; write {cure}")


def check_loss(
    loss_fn: Callable[..., Any],
    weights: Weights,
    inputs: Inputs,
    *,
    taken: Collection[str] = (),
    is_private: bool = False,
) -> dict[str, Any]:
    """Traces the loss of one worker outside any mapped axis, and refuses an invalid result.

    Args:
      loss_fn: the user's loss, as a function of weights and inputs.
      weights: shapes of the parameters.
      inputs: shapes of one worker's batch, and of the model's state.
      taken: names that the step's metrics already use, and aux must not.
      is_private: whether the algorithm promises differential privacy.

    Returns:
      The shapes of aux.
    """
    name = getattr(loss_fn, "__name__", "loss_fn")
    key = jax.eval_shape(lambda: keys.key(0))

    def checked_loss(*arguments: Any) -> Any:
        result = loss_fn(*arguments)
        if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], dict):
            _check_aux(name, {k: x for k, x in result[1].items() if k != UPDATED}, taken)
        return result

    with _without_communication(name), written_statistics() as written:
        program, result = jax.make_jaxpr(checked_loss, return_shape=True)(weights, inputs, key)
    pair = isinstance(result, tuple) and len(result) == 2
    if not pair or not isinstance(result[1], dict):
        raise Refused(
            f"{name} returned {_shapes(result)}, expected a scalar loss and a dict; "
            "write return loss, {}"
        )
    _warn_of_one_draw(name, program)
    loss, aux = result
    check_returned(name, written, (aux, _frozen_state(weights, inputs)), weights.trained)
    if loss is None or getattr(loss, "shape", None) != () or not _floating(loss):
        raise Refused(
            f"{name} returned a loss of {_shapes(loss)}, expected one floating-point number, shape (); "
            "write for example return jnp.mean(losses), {}"
        )
    if is_private and UPDATED in aux:
        _check_private(name, program, aux, weights, inputs)
    if _has_custom_derivative(program):
        with _without_communication(f"a custom derivative in {name}"):
            gradient = jax.grad(lambda x, rest, *given: loss_fn(Weights(x, rest), *given)[0])
            jax.eval_shape(gradient, *weights, inputs, key)
    return {key: x for key, x in aux.items() if key != UPDATED}


def _check_private(name: str, program: Any, aux: Any, weights: Weights, inputs: Inputs) -> None:
    """Refuses model state that follows a client's examples, or the weights that it has trained on them."""
    wanted = {key: jax.tree.map(lambda _, k=key: k == UPDATED, x) for key, x in aux.items()}
    _, needed = pruned(program, [False, *jax.tree.leaves(wanted)])
    trained, _, batch = (len(jax.tree.leaves(x)) for x in (*weights, inputs.batch))
    if any(needed[:trained]) or any(needed[len(jax.tree.leaves(weights)) :][:batch]):
        raise Refused(
            f"jd.privacy cannot be combined with model state that {name} computes from the examples, such as "
            "the statistics of a BatchNorm: it would reach the readout without clipping or noise; use "
            "LayerNorm or GroupNorm, or freeze the statistics"
        )


@contextlib.contextmanager
def _without_communication(name: str) -> Iterator[None]:
    """Refuses a function that is traced in the block and uses the axis of the workers."""
    try:
        with worker.forbid_communication():
            yield
    except (NameError, AssertionError) as error:
        if not worker.is_unbound(error):
            raise
        raise Refused(
            f"{name} communicates over the axis {worker.AXIS!r}: expected the loss of one worker; leave "
            "averaging to the algorithm. For a loss over the examples of all devices (CLIP, synchronized "
            "BatchNorm), write it without collectives, and spread one worker over them: workers=1, "
            f'mesh=jax.make_mesh((1, n), ("{worker.AXIS}", "fsdp"))'
        ) from error


def _has_custom_derivative(program: Any) -> bool:
    """Whether a program has a derivative that somebody other than JAX has written; it is traced later."""
    for equation in program.eqns:
        inner = [*jaxprs_in_params(equation.params)]
        if equation.primitive.name.startswith(("custom_vjp", "custom_jvp")) and not all(
            str(x.debug_info.func_filename).startswith(JAX_FOLDER) for x in inner
        ):
            return True
        if any(map(_has_custom_derivative, inner)):
            return True
    return False


def _frozen_state(weights: Weights, inputs: Inputs) -> list[Any]:
    """The frozen arrays that are statistics or other variables, whose updates are dropped on purpose."""
    if (layout := inputs.layout) is None:
        return []
    arrays = layout.frozen.arrays(weights.frozen).items()
    entries = [(layout.entries[i], x) for i, x in arrays]
    return [
        x
        for at, x in entries
        if STATISTICS in at.path or (at.module is not None and not at.is_param)
    ]


def _warn_of_one_draw(name: str, program: Any) -> None:
    """Warns of a loss that draws the same random numbers at each step."""
    *others, key = program.jaxpr.invars
    read = {x for equation in program.eqns for x in equation.invars if not isinstance(x, Literal)}
    if key not in read and not any(map(_is_key, others)) and _draws(program):
        warnings.warn(
            f"{name} draws random numbers without its key: every worker draws the same at every step, and "
            'dropout has one mask forever; write model.apply(params, x, rngs={"dropout": key}), or give '
            "the module of Flax NNX itself to trainer.init",
            stacklevel=9,
        )


def _is_key(x: Any) -> bool:
    return keys.is_key(x.aval)


def _draws(program: Any) -> bool:
    """Whether a program draws random numbers."""
    return any(
        equation.primitive.name == "random_bits"
        or any(map(_draws, jaxprs_in_params(equation.params)))
        for equation in program.eqns
    )


def _check_aux(name: str, aux: dict[Any, Any], taken: Collection[str]) -> None:
    """Refuses entries of aux that have no mean, or whose name the metrics already use."""
    for key in aux:
        if not isinstance(key, str):
            raise Refused(
                f"the aux of {name} has the key {key!r}: expected strings; write {{'accuracy': value}}"
            )
        if key == "loss" or key in taken:
            whose = "the loss itself" if key == "loss" else "what the step reports"
            raise Refused(
                f"the aux of {name} has the key {key!r}, which is taken by {whose}; rename it: "
                f"{{'my_{key}': value}}"
            )
    for path, x in jax.tree_util.tree_leaves_with_path(aux):
        array = isinstance(x, jax.Array | np.ndarray | np.generic)
        plain = isinstance(x, bool | int | float | complex)
        if not plain and not (array and _has_mean(x.dtype)):
            what = x.dtype if array else type(x).__name__
            raise Refused(
                f"aux{jax.tree_util.keystr(path)} of {name} is {what}, which has no mean over workers: "
                "expected arrays of numbers; leave it out"
            )


def _has_mean(dtype: Any) -> bool:
    return jnp.issubdtype(dtype, jnp.number) or dtype == jnp.bool_


def _floating(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _shapes(tree: Any) -> str:
    shown = jax.tree.map(lambda x: f"{x.dtype}{list(x.shape)}", tree)
    return str(shown).replace("'", "")
