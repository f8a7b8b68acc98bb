"""Finds out how model state depends on the examples, for gradient accumulation, skipped steps and sites.

Every microbatch starts from the same state, and the mean of their updates is the next state. That suits means
over the examples, such as batch statistics.
"""

import enum
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.leaves import format_path
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.jaxprs import Literal
from jaxdist.jaxprs.table import EXTREMES, SUMS, WRITES, name_of
from jaxdist.jaxprs.traversal import propagate
from jaxdist.utils import keys
from jaxdist.utils.result_warnings import warn


class Dependence(enum.IntEnum):
    """How a value depends on the examples since the last sum. An operation passes on the largest."""

    NONE = 0
    MEAN = 1
    TOTAL = 2
    OTHER = 3


Rule = Callable[[Any, Sequence[Dependence]], Dependence]


def _classify_updates(
    trace: LossTrace, weights: Weights, inputs: Inputs, examples: Dependence, rule: Rule
) -> dict[int, Dependence]:
    """The dependence of each updated array, given that of the examples and a rule for an equation."""
    arguments = [Dependence.NONE] * len(jax.tree.leaves(weights))
    arguments += [examples] * len(jax.tree.leaves(inputs.batch))
    arguments += [Dependence.NONE] * (len(trace.program.in_avals) - len(arguments))
    results = propagate(trace.program, arguments, rule, empty=Dependence.NONE, join=max)
    _, aux = jax.tree.structure(trace.result).unflatten(results)
    return aux.get(UPDATED, {})


def _mark_finite_tests(equation: Any, operands: Sequence[Dependence]) -> Dependence:
    is_test = name_of(equation) == "is_finite"
    return Dependence.MEAN if is_test else max(operands, default=Dependence.NONE)


def loss_scales(loss: Callable[..., Any], weights: Weights, inputs: Inputs) -> set[int]:
    """The arrays that see of the examples only whether something is finite, as a dynamic loss scale does."""
    traced = jax.make_jaxpr(lambda *x: loss(*x), return_shape=True)(weights, inputs, keys.key(0))
    trace = LossTrace("", *traced, [])
    updates = _classify_updates(trace, weights, inputs, Dependence.OTHER, _mark_finite_tests)
    return {i for i, x in updates.items() if x == Dependence.MEAN}


def find_counts(trace: LossTrace, weights: Weights, inputs: Inputs) -> list[int]:
    """The mutable integers and booleans that depend on the examples, other than keys and loss scales."""
    updates = _classify_updates(trace, weights, inputs, Dependence.OTHER, _mark_finite_tests)
    shapes = trace.result[1].get(UPDATED, {})
    return [
        i
        for i, dependence in updates.items()
        if dependence == Dependence.OTHER
        and not jnp.issubdtype(shapes[i].dtype, jnp.inexact)
        and not keys.may_be_raw_key(shapes[i])
    ]


def warn_of_averaged_state(
    trace: LossTrace,
    weights: Weights,
    inputs: Inputs,
    *,
    rows: int,
    microbatches: int,
    trace_whole_batch: Callable[[], LossTrace | None],
) -> None:
    """Warns of the mutable arrays whose updates are not means over the `rows` examples of a microbatch."""
    layout = inputs.layout
    if layout is None:
        return

    def classify(trace: LossTrace, rows: int) -> dict[int, Dependence]:
        rule = partial(_classify_equation, rows=rows)
        return _classify_updates(trace, weights, inputs, Dependence.MEAN, rule)

    updates = classify(trace, rows)
    # A counter may add a constant that only happens to be the number of rows.
    whole_trace = trace_whole_batch() if Dependence.TOTAL in updates.values() else None
    if whole_trace is not None:
        of_whole_batch = classify(whole_trace, microbatches * rows)
        updates = {i: min(x, of_whole_batch.get(i, x)) for i, x in updates.items()}
    spoiled = [
        repr(format_path(layout.entries[i].path)) for i, x in updates.items() if x > Dependence.MEAN
    ]
    if spoiled:
        warn(
            f"the update of {', '.join(spoiled[:5])} is not a mean over the examples, but with accumulate "
            "the next state is the mean of the microbatches' updates; to apply them in turn, write "
            "accumulate=1 with smaller batches and optax.MultiSteps",
            stacklevel=2,
        )

    variances = [
        repr(format_path(layout.entries[i].path))
        for i, dependence in updates.items()
        if dependence == Dependence.MEAN and "var" in str(layout.entries[i].path[-1]).lower()
    ]
    if variances and rows == 1:
        warn(
            f"with accumulate, each microbatch has a single example, from which batch normalization "
            f"estimates {variances[0]}; write a smaller accumulate, or use a layer or group norm"
        )


def _classify_equation(equation: Any, operands: Sequence[Dependence], *, rows: int) -> Dependence:
    name = equation.primitive.name
    if any(operands):
        return _classify_primitive(name, operands)
    numbers = [x.val for x in equation.invars if isinstance(x, Literal) and not np.ndim(x.val)]
    counts_examples = name == "add" and rows > 1 and any(float(np.real(x)) == rows for x in numbers)
    return Dependence.TOTAL if counts_examples else Dependence.NONE


def _classify_primitive(name: str, operands: Sequence[Dependence]) -> Dependence:
    if name in SUMS:
        return Dependence.TOTAL
    # A total as the divisor is the count of a masked mean.
    is_ratio = name == "div" and operands[1] == Dependence.MEAN
    is_write = name in WRITES and Dependence.NONE in operands
    if is_ratio or is_write or name in EXTREMES:
        return Dependence.OTHER
    is_scaled = name in ("mul", "div") and max(operands) == Dependence.TOTAL
    return Dependence.MEAN if is_scaled else max(operands)
