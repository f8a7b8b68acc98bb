"""Finds out how model state depends on the examples, for skipped steps and for sites."""

import enum
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import propagate
from jaxdist.utils import keys


class Dependence(enum.IntEnum):
    """How a value depends on the examples since the last sum. An operation passes on the largest."""

    NONE = 0
    MEAN = 1
    OTHER = 2


Rule = Callable[[Any, Sequence[Dependence]], Dependence]


def classify_updates(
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
    is_test = get_primitive_name(equation) == "is_finite"
    return Dependence.MEAN if is_test else max(operands, default=Dependence.NONE)


def loss_scales(loss: Callable[..., Any], weights: Weights, inputs: Inputs) -> set[int]:
    """The arrays that see of the examples only whether something is finite, as a dynamic loss scale does."""
    traced = jax.make_jaxpr(lambda *x: loss(*x), return_shape=True)(weights, inputs, keys.key(0))
    trace = LossTrace("", *traced)
    updates = classify_updates(trace, weights, inputs, Dependence.OTHER, _mark_finite_tests)
    return {i for i, x in updates.items() if x == Dependence.MEAN}


def find_counts(trace: LossTrace, weights: Weights, inputs: Inputs) -> list[int]:
    """The mutable integers and booleans that depend on the examples, other than keys and loss scales."""
    updates = classify_updates(trace, weights, inputs, Dependence.OTHER, _mark_finite_tests)
    shapes = trace.result[1].get(UPDATED, {})
    return [
        i
        for i, dependence in updates.items()
        if dependence == Dependence.OTHER
        and not jnp.issubdtype(shapes[i].dtype, jnp.inexact)
        and not keys.may_be_raw_key(shapes[i])
    ]
