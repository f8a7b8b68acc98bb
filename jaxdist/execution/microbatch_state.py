"""Warns of model state that gradient accumulation spoils: queues, codebooks, totals and extremes.

Every microbatch starts from the same state, and the mean of their updates is the next state. That suits means
over the examples, such as batch statistics.
"""

import enum
import warnings
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import Literal, jaxprs_in_params

from jaxdist.adapter.leaves import text_of
from jaxdist.execution.loss_checks import LossTrace
from jaxdist.execution.model_calls import UPDATED, Inputs, Weights

SUMS = "reduce_sum", "psum", "dot_general", "conv_general_dilated"
WRITES = "dynamic_update_slice", "scatter", "scatter-add", "concatenate"
EXTREMES = (
    "reduce_max",
    "reduce_min",
    "reduce_or",
    "reduce_and",
    "scatter-max",
    "scatter-min",
    "sort",
)


class Dependence(enum.IntEnum):
    """How a value depends on the examples since the last sum. An operation passes on the largest."""

    NONE = 0
    MEAN = 1
    TOTAL = 2
    OTHER = 3


def warn_of_averaged_state(trace: LossTrace, weights: Weights, inputs: Inputs) -> None:
    """Warns of the first mutable array whose update is not a mean over the examples."""
    if inputs.layout is None or UPDATED not in trace.result[1]:
        return
    given = [Dependence.NONE] * len(jax.tree.leaves(weights))
    given += [Dependence.MEAN] * len(jax.tree.leaves(inputs.batch))
    given += [Dependence.NONE] * (len(trace.program.in_avals) - len(given))
    _, aux = jax.tree.structure(trace.result).unflatten(_of_results(trace.program.jaxpr, given))
    if spoiled := [i for i, x in aux[UPDATED].items() if x > Dependence.MEAN]:
        warnings.warn(
            f"the update of {text_of(inputs.layout.entries[spoiled[0]].path)!r} is not a mean over the "
            "examples, but with accumulate the next state is the mean of the microbatches' updates; to "
            "apply them in turn, write accumulate=1 with smaller batches and optax.MultiSteps",
            stacklevel=2,
        )


def _of_results(jaxpr: Any, given: Sequence[Dependence]) -> list[Dependence]:
    known = dict(zip(jaxpr.invars, given, strict=True))

    def of(x: Any) -> Dependence:
        return Dependence.NONE if isinstance(x, Literal) else known.get(x, Dependence.NONE)

    for equation in jaxpr.eqns:
        operands = [*map(of, equation.invars)]
        if not any(operands):
            continue
        # A body takes the last operands: a conditional begins with its index.
        bodies = [
            _of_results(x, operands[-len(x.invars) :])
            for x in jaxprs_in_params(equation.params)
            if 0 < len(x.invars) <= len(operands) and len(x.outvars) == len(equation.outvars)
        ]
        name = equation.primitive.name
        if not bodies or name.startswith("scatter"):
            bodies = [[_of_primitive(name, operands)] * len(equation.outvars)]
        known |= zip(equation.outvars, map(max, zip(*bodies, strict=True)), strict=True)
    return [*map(of, jaxpr.outvars)]


def _of_primitive(name: str, operands: Sequence[Dependence]) -> Dependence:
    if name in SUMS:
        return Dependence.TOTAL
    # A total as the divisor is the count of a masked mean.
    is_ratio = name == "div" and operands[1] == Dependence.MEAN
    is_write = name in WRITES and Dependence.NONE in operands
    if is_ratio or is_write or name in EXTREMES:
        return Dependence.OTHER
    is_scaled = name in ("mul", "div") and max(operands) == Dependence.TOTAL
    return Dependence.MEAN if is_scaled else max(operands)
