"""Checks the user's loss by tracing it, before anything is compiled."""

import contextlib
import sys
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.errors import Refused
from jaxdist.execution.loss.declared_metrics import is_declared
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.jaxprs import Jaxpr, jaxpr_as_fun
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.jaxprs.questions import Answer, has_custom_derivative
from jaxdist.type_aliases import PyTree
from jaxdist.utils import error_texts, keys


@dataclass
class Notes:
    """What the detectors have seen while the loss was traced, and its jaxpr does not show.

    Attributes:
      statistics: the shapes of the running statistics that it has written.
      lost_updates: describes its changes that the next step does not see.
      shape_error: what it has raised for these shapes, if its jaxpr is derived from those for more examples.
      least_multiple: the factor of the examples with which it raises nothing.
    """

    statistics: list[tuple[int, ...]] = field(default_factory=list)
    lost_updates: list[str] = field(default_factory=list)
    shape_error: Exception | None = None
    least_multiple: int = 1


class LossTrace(NamedTuple):
    """The result of tracing the loss once.

    Attributes:
      name: the name of the user's function, for messages.
      program: its jaxpr, which takes the leaves of weights, inputs and key.
      result: the shapes of what it returns.
      notes: those of the detectors.
    """

    name: str
    program: Jaxpr
    result: Any
    notes: Notes = Notes()


def trace_loss(
    loss_fn: Callable[..., Any], weights: Weights, inputs: Inputs, key: Any
) -> LossTrace:
    """Traces one worker's loss outside any mapped axis; rejects collectives, and non-numeric aux."""
    name = getattr(loss_fn, "__name__", "loss_fn")

    def checked_loss(*arguments: Any) -> Any:
        result = loss_fn(*arguments)
        if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], dict):
            _check_aux(name, {k: x for k, x in result[1].items() if k != UPDATED})
        return result

    try:
        with _without_communication(name):
            program, result = jax.make_jaxpr(checked_loss, return_shape=True)(weights, inputs, key)
    except Exception as error:
        _remove_own_frames(error)
        raise
    return LossTrace(name, program, result)


def check_loss(
    trace: LossTrace,
    weights: Weights,
    inputs: Inputs,
    *,
    taken: Collection[str] = (),
    is_private: bool = False,
) -> dict[str, Any]:
    """Rejects a loss whose result is invalid.

    Args:
      trace: the result of `trace_loss`.
      weights: shapes of the parameters.
      inputs: shapes of one worker's batch, and of the model's state.
      taken: names that the step's metrics already use, and aux must not.
      is_private: whether the algorithm promises differential privacy.

    Returns:
      The shapes of the undeclared metrics in aux.
    """
    name, program, result, _ = trace
    is_pair = isinstance(result, tuple) and len(result) == 2
    if not is_pair or not isinstance(result[1], dict):
        raise Refused(
            f"{name} returned {_as_text(result)}, expected a scalar loss, alone or with a dict of metrics; "
            'write return loss, {"accuracy": accuracy}'
        )

    if is_declared(result[0]):
        raise Refused(
            f"{name} returned the loss as jd.metrics.{type(result[0]).__name__}, which is only for metrics: "
            "expected one number; return the masked mean itself, which is exact for any split of the batch"
        )

    loss, aux = result
    _check_names(name, aux, taken)

    if getattr(loss, "shape", None) != () or not jnp.issubdtype(loss.dtype, jnp.floating):
        raise Refused(
            f"{name} returned a loss of {_as_text(loss)}, expected one floating-point number, shape (); "
            "write for example return jnp.mean(losses)"
        )
    if is_private and UPDATED in aux:
        _check_private(name, program, aux, weights, inputs)
    if has_custom_derivative(program) is not Answer.NO:
        with _without_communication(f"a custom derivative in {name}"):
            _trace_gradient(program, weights, inputs)
    return {key: x for key, x in aux.items() if key != UPDATED and not is_declared(x)}


def _trace_gradient(program: Jaxpr, weights: Weights, inputs: Inputs) -> None:
    rest = jax.tree.leaves((weights.frozen, inputs, jax.eval_shape(lambda: keys.key(0))))

    def value(trained: PyTree, rest: list[Any]) -> jax.Array:
        return jaxpr_as_fun(program)(*jax.tree.leaves(trained), *rest)[0]

    jax.eval_shape(jax.grad(value), weights.trained, rest)


def fails_under_mesh(trace: LossTrace, weights: Weights, inputs: Inputs) -> bool:
    """Whether the gradient fails as that of an Equinox loop does, which compares the meshes of arrays."""
    if "equinox" not in sys.modules or has_custom_derivative(trace.program) is Answer.NO:
        return False
    try:
        _trace_gradient(trace.program, weights, inputs)
    except Exception as error:  # `check_loss` reports any other.
        return bool(error_texts.search(error_texts.CLOSURE_CONVERSION, error))
    return False


def _check_private(name: str, program: Any, aux: Any, weights: Weights, inputs: Inputs) -> None:
    """Rejects model state that depends on a client's examples, or on the weights trained on them."""
    wanted = {key: jax.tree.map(lambda _, k=key: k == UPDATED, x) for key, x in aux.items()}
    _, needed = remove_dead_code(program, [False, *jax.tree.leaves(wanted)])

    # The arguments of the program begin with the trained weights, the frozen ones and the batch.
    trained_end = len(jax.tree.leaves(weights.trained))
    batch_start = len(jax.tree.leaves(weights))
    batch_end = batch_start + len(jax.tree.leaves(inputs.batch))
    if any(needed[:trained_end]) or any(needed[batch_start:batch_end]):
        raise Refused(
            f"differential privacy cannot be combined with model state that {name} computes from the "
            "examples, such as the statistics of a BatchNorm: it would reach the readout without clipping or "
            "noise; use LayerNorm or GroupNorm, or freeze the statistics"
        )


def _remove_own_frames(error: Exception) -> None:
    """Removes the calls that lead to the loss from the traceback of its error, as JAX removes its own."""
    if jax.config.values["jax_traceback_filtering"] == "off":
        return
    entry = error.__traceback__
    while entry is not None:
        is_own = entry.tb_frame.f_globals.get("__name__", "").startswith("jaxdist.execution.")
        entry = entry.tb_next
        if is_own and entry is not None:
            error.__traceback__ = entry


@contextlib.contextmanager
def _without_communication(name: str) -> Iterator[None]:
    """Raises an error if a function that is traced in the block uses an axis that it does not map itself."""
    try:
        with worker.forbid_communication():
            yield
    except (NameError, AssertionError) as error:
        unbound = error_texts.search(error_texts.UNBOUND_AXIS, error)
        if unbound is None:
            raise
        raise Refused(
            f"{name} communicates over the axis {unbound[1]!r}: expected the loss of one worker. For a loss "
            "over the examples of all devices (CLIP, synchronized BatchNorm), keep your pmap loop with "
            f"jd.as_optax(algorithm, axis_name={unbound[1]!r}), or leave out the collectives and let the "
            "loss see the global batch: jd.execute(jd.all_reduce(optimizer), loss_fn), without workers="
        ) from error


def _check_names(name: str, aux: dict[str, Any], taken: Collection[str]) -> None:
    """Rejects entries of aux whose name the metrics already use."""
    for key in aux:
        if key in taken:
            raise Refused(
                f"the aux of {name} has the key {key!r}, which is taken by what the step reports; rename it: "
                f"{{'my_{key}': value}}"
            )


def _check_aux(name: str, aux: dict[Any, Any]) -> None:
    """Rejects aux whose keys are not strings, or whose values cannot be averaged."""
    for key in aux:
        if not isinstance(key, str):
            raise Refused(
                f"the aux of {name} has the key {key!r}: expected strings; write {{'accuracy': value}}"
            )
    for path, x in jax.tree_util.tree_leaves_with_path(aux):
        is_array = isinstance(x, jax.Array | np.ndarray | np.generic)
        is_scalar = isinstance(x, bool | int | float | complex)
        if not is_scalar and not (is_array and _has_mean(x.dtype)):
            what = x.dtype if is_array else type(x).__name__
            raise Refused(
                f"aux{jax.tree_util.keystr(path)} of {name} is {what}, which has no mean over workers: "
                "expected arrays of numbers; leave it out"
            )


def _has_mean(dtype: Any) -> bool:
    return jnp.issubdtype(dtype, jnp.number) or dtype == jnp.bool_


def _as_text(tree: Any) -> str:
    shown = jax.tree.map(lambda x: f"{x.dtype}{list(x.shape)}", tree)
    return str(shown).replace("'", "")
