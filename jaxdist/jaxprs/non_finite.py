"""Runs a jaxpr operation by operation, and traces each NaN or infinity back to where it arose.

A value that is masked later, as in `where(x > 0, log(x), 0)`, reaches no result and so is never blamed.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.editing import run_equation
from jaxdist.jaxprs.sources import describe_source
from jaxdist.jaxprs.table import CALLS, HOST_CALLS, get_primitive_name
from jaxdist.jaxprs.traversal import interpret, list_bodies


class Tracked(NamedTuple):
    """An array, and where its values that are not finite come from.

    Attributes:
      array: the value of a variable.
      origin: a sentence about the argument or the operation that is to blame; empty if the array is finite.
    """

    array: Any
    origin: str = ""


def track_argument(array: Any, name: str) -> Tracked:
    """Wraps an argument of `run_tracked`; `name` stands for it in a sentence."""
    index = find_non_finite(array)
    if index is None:
        return Tracked(array)
    position = f" at {list(index)}" if index else ""
    return Tracked(array, f"{name} holds {_format_value(array, index)}{position}")


def run_tracked(program: Jaxpr, arguments: Sequence[Tracked]) -> list[Tracked]:
    """Evaluates a jaxpr, without its prints, and returns each result with its origin."""
    return interpret(program, arguments, partial(_apply, program), lambda x, _: Tracked(x))


def find_non_finite(array: Any) -> tuple[int, ...] | None:
    """The index of the first NaN, or else of the first infinity; None if all values are finite."""
    if not _is_inexact(array):
        return None
    values = np.asarray(array)  # JAX would compile each check for each shape.
    if np.isfinite(values).all():
        return None
    is_nan = np.isnan(values)
    is_wanted = is_nan if is_nan.any() else np.isinf(values)
    return tuple(map(int, np.unravel_index(np.argmax(is_wanted), values.shape)))


def _apply(program: Jaxpr, equation: JaxprEqn, operands: list[Tracked]) -> list[Tracked]:
    name = get_primitive_name(equation)
    if name in HOST_CALLS and not equation.outvars:
        return []
    if name in CALLS:
        return run_tracked(*list_bodies(equation, operands)[0])
    if name == "cond":
        return run_tracked(*list_bodies(equation, operands)[int(operands[0].array)])

    results = run_equation(program, equation, [operand.array for operand in operands])
    return [Tracked(result, _find_origin(equation, operands, result)) for result in results]


def _find_origin(equation: JaxprEqn, operands: Sequence[Tracked], result: Any) -> str:
    index = find_non_finite(result)
    if index is None:
        return ""

    # An operand of the result's shape counts only if it is not finite at the same place.
    suspects = []
    for operand in operands:
        has_same_shape = np.shape(operand.array) == np.shape(result)
        if operand.origin and not (
            has_same_shape and np.isfinite(np.asarray(operand.array)[index])
        ):
            suspects.append(operand)
    for suspect in suspects:
        if np.isnan(np.asarray(suspect.array)).any() or not np.isnan(np.asarray(result)[index]):
            return suspect.origin

    shown = [_describe_operand(operand.array, np.shape(result), index) for operand in operands[:4]]
    origin = (
        f"{get_primitive_name(equation)}({', '.join(shown)}) gives {_format_value(result, index)}"
    )
    if result.dtype == np.float16 and np.isinf(np.asarray(result)[index]):
        origin += " in float16, which ends at 65504,"
    origin += describe_source(equation)
    return f"{suspects[0].origin}; then {origin}" if suspects else origin


def _describe_operand(array: Any, result_shape: tuple[int, ...], index: tuple[int, ...]) -> str:
    """The value from which an element of the result is computed, or else the range of all values."""
    if not jnp.issubdtype(_find_dtype(array), jnp.number):
        return "..."
    sizes = zip(np.shape(array), result_shape, strict=False)
    if np.ndim(array) == len(result_shape) and all(size in (1, full) for size, full in sizes):
        return _format_value(np.broadcast_to(np.asarray(array), result_shape), index)
    if np.size(array) == 1:
        return _format_value(np.ravel(np.asarray(array)), (0,))
    return f"values up to {float(np.abs(np.asarray(array)).max(initial=0)):.4g}"


def _format_value(array: Any, index: tuple[int, ...]) -> str:
    return f"{np.asarray(array)[index].item():.4g}"


def _is_inexact(array: Any) -> bool:
    return jnp.issubdtype(_find_dtype(array), jnp.inexact)


def _find_dtype(array: Any) -> Any:
    return array.dtype if hasattr(array, "dtype") else np.dtype(type(array))
