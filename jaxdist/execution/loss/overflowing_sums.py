"""Finds a sum over an entry of the batch, such as a mask, that has more terms than float16 can count."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Weights
from jaxdist.jaxprs.table import name_of
from jaxdist.jaxprs.traversal import propagate
from jaxdist.utils.result_warnings import warn

LARGEST_FLOAT16 = 65504
# What a value is computed from. An operation passes on the largest of these.
_DATA, _LONG_SUM, _WEIGHTS, _OVERFLOW = range(4)


def warn_of_overflowing_sum(trace: LossTrace, weights: Weights) -> None:
    """Warns of such a sum. A loss that divides by it is zero, which no loss scale would notice."""
    if not any(x.dtype == jnp.float16 for x in trace.program.in_avals):
        return
    arguments = [_WEIGHTS] * len(jax.tree.leaves(weights))
    arguments += [_DATA] * (len(trace.program.in_avals) - len(arguments))
    if _OVERFLOW in propagate(trace.program, arguments, _classify, empty=_DATA, join=max):
        warn(
            f"{trace.name} adds up more than {LARGEST_FLOAT16:,} numbers of its batch, such as a mask, and "
            "has the sum in float16, where it may be infinite; cast the mask and the losses with "
            "astype(jnp.float32) before you sum them"
        )


def _classify(equation: Any, operands: Sequence[int]) -> int:
    """`jnp.sum` adds in 32 bits and then casts its result, while `jnp.mean` divides before the cast."""
    kind = max(operands, default=_DATA)
    name = name_of(equation)
    if kind == _DATA and name == "reduce_sum":
        terms = equation.invars[0].aval.size // max(equation.outvars[0].aval.size, 1)
        return _LONG_SUM if terms > LARGEST_FLOAT16 else _DATA
    if kind != _LONG_SUM:
        return kind
    if name == "convert_element_type" and equation.outvars[0].aval.dtype == jnp.float16:
        return _OVERFLOW
    return _LONG_SUM if name in ("convert_element_type", "add", "max") else _DATA
