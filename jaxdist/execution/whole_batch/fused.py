"""Gets the sums out of a fused loss, whose custom derivative divides them by the count of one part."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.editing import run_with_operands
from jaxdist.jaxprs.taps import Tap, Tapped


def call_fused(
    program: Jaxpr,
    equation: JaxprEqn,
    operands: list[Any],
    totals: Mapping[Tap, int],
    run: Callable[[list[Any], Mapping[Tap, Any]], Tapped],
) -> Tapped:
    """Calls a function with its custom derivative, and solves each result for the sum in which it is affine.

    Args:
      program: the jaxpr that has the call.
      equation: the call.
      operands: its operands.
      totals: for the tap of each sum inside it that has a derivative, the index of that result.
      run: evaluates its body with some operands replaced. Dead code elimination leaves only the counts.
    """
    _, found = lax.stop_gradient(run(operands, {}))
    lines = []
    for tap, index in totals.items():
        one = jnp.ones_like(found[tap])
        offset = run(operands, {tap: jnp.zeros_like(one)})[0][index]
        lines.append((offset, run(operands, {tap: one})[0][index] - offset))

    # A part without any token divides by zero, in the result and in its derivative.
    is_defined = jnp.array([jnp.isfinite(slope) & (slope != 0) for _, slope in lines], bool).all()
    results = run_with_operands(program, equation, [_guard(x, is_defined) for x in operands])
    for (tap, index), (offset, slope) in zip(totals.items(), lines, strict=True):
        scaled = jnp.where(is_defined, results[index] - offset, 0)
        own = scaled / jnp.where(is_defined, slope, 1)
        found[tap] = own.astype(found[tap].dtype)
    return results, found


def _guard(x: Any, has_gradient: jax.Array) -> Any:
    if not jnp.issubdtype(jax.typeof(x).dtype, jnp.inexact):
        return x
    return jnp.where(has_gradient, x, lax.stop_gradient(x))
