"""Watches a loss call layers of Keras, whose constraints and dtype policies its arrays do not show."""

import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

from jaxdist.adapter.leaves import Path, list_leaves
from jaxdist.errors import Refused
from jaxdist.utils.patches import spy_on

Constraint = Callable[[jax.Array], jax.Array]


@contextlib.contextmanager
def watch_keras(model: Any, constraints: dict[Path, Constraint]) -> Iterator[None]:
    """Collects the constraints of the arrays of a model that a block passes to `stateless_call`.

    Raises:
      Refused: Keras undoes the cast of the weights, or a constraint belongs to no array of the model.
    """
    keras = sys.modules.get("keras")
    if keras is None:
        yield
        return

    weights: list[tuple[Any, Any]] = []
    compute_dtypes: set[str] = set()

    def record_layer(layer: Any, /, *_: Any, **__: Any) -> None:
        compute_dtypes.add(layer.compute_dtype)

    def record_weights(layer: Any, /, trainable_variables: Any = (), *_: Any, **__: Any) -> None:
        record_layer(layer)
        weights.extend(zip(layer.trainable_variables, trainable_variables, strict=False))

    with (
        spy_on(keras.Layer, "stateless_call", record_weights),
        spy_on(keras.Layer, "__call__", record_layer),
    ):
        yield

    # The other weights are constants of the loss.
    traced = [(variable, x) for variable, x in weights if isinstance(x, Tracer)]
    _check_dtypes(traced, compute_dtypes)
    constraints |= _find_constraints(model, traced)


def _check_dtypes(weights: Sequence[tuple[Any, Any]], compute_dtypes: set[str]) -> None:
    for variable, x in weights:
        is_narrowed = x.dtype in (jnp.bfloat16, jnp.float16) and variable.dtype != x.dtype.name
        if is_narrowed and x.dtype.name not in compute_dtypes:
            raise Refused(
                f"Keras gets {variable.path!r} in {x.dtype} and casts it back to {variable.dtype}, because "
                "its layers follow their dtype policy and not compute_dtype; write "
                f'keras.config.set_dtype_policy("mixed_{x.dtype}") before you make the model, and leave '
                "out compute_dtype"
            )


def _find_constraints(model: Any, weights: Sequence[tuple[Any, Any]]) -> dict[Path, Constraint]:
    constrained = [(variable, x) for variable, x in weights if variable.constraint is not None]
    if not constrained:
        return {}

    paths = {id(leaf.value): leaf.path for leaf in list_leaves(model)}
    found = [(variable, paths[id(x)]) for variable, x in constrained if id(x) in paths]
    found_ids = {id(variable) for variable, _ in found}
    for variable, _ in constrained:
        if id(variable) not in found_ids:
            raise Refused(
                f"{variable.path!r} has a constraint, but Keras gets no array of the model for it: expected "
                "the arrays that the loss was given; pass them to stateless_call as they are, outside of "
                "jax.jit, or remove the constraint from the layer"
            )
    return {path: variable.constraint for variable, path in found}
