"""Finds results of a loss that grow with its batch: sums over the examples, and rows.

No measurement at one batch size can tell a sum from a mean. So this follows the factors of a result, such as
the number of its terms and its divisors, and compares them with those of a trace for a larger batch.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.jaxprs.table import CALLS, REARRANGEMENTS, get_primitive_name
from jaxdist.jaxprs.traversal import interpret, is_literal, list_bodies

ADDITIONS = {"add", "sub", "neg", "max", "select_n", *REARRANGEMENTS}
POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}


class Value(NamedTuple):
    """What is known of an array."""

    is_sum: bool = False  # It may add up examples, and has not been divided by their number.
    is_of_examples: bool = False
    factor: float = 1.0  # NaN if it is unknown.
    terms: int = 1
    penalty: float = 0.0  # The factor of the scalars without examples that were added to it.


def follow_sums(trace: LossTrace, batch_places: Sequence[int], rows: int) -> Any:
    """The results of a trace as `Value`s. The arguments at `batch_places` have `rows` examples."""

    def apply(equation: Any, operands: list[Value]) -> list[Value]:
        if get_primitive_name(equation) in CALLS:
            return interpret(*list_bodies(equation, operands)[0], apply, _read_constant)
        return [_follow(equation, operands, x.aval, rows) for x in equation.outvars]

    places = range(len(trace.program.in_avals))
    arguments = [Value(is_of_examples=place in batch_places) for place in places]
    with np.errstate(all="ignore"):
        results = interpret(trace.program, arguments, apply, _read_constant)
    return jax.tree.structure(trace.result).unflatten(results)


def _read_constant(value: Any, aval: Any) -> Value:
    is_number = aval.shape == () and isinstance(value, int | float | np.generic | np.ndarray)
    return Value(factor=float(np.abs(value))) if is_number else Value()


def _follow(equation: Any, operands: Sequence[Value], result: Any, rows: int) -> Value:
    name = get_primitive_name(equation)
    if name == "select_n":
        operands = operands[1:]
    # Of several terms, the one that may be a sum of examples counts.
    main = max(operands, key=lambda x: (x.is_sum, x.is_of_examples), default=Value())
    size = getattr(result, "size", 1)

    if name in ("add", "sub") and size == 1 and not any(map(is_literal, equation.invars)):
        penalties = [x.penalty if x.is_of_examples else x.factor for x in operands]
        return main._replace(penalty=sum(penalties) if main.is_of_examples else 0.0)
    if name in ADDITIONS:
        return main
    if name == "reduce_sum":
        terms = equation.invars[0].aval.size // max(size, 1)
        is_sum = main.is_sum or (main.is_of_examples and terms % rows == 0)
        return Value(is_sum, main.is_of_examples, main.factor * terms, main.terms * terms)
    if name == "mul":
        undoes_mean = (
            size == 1
            and main.is_of_examples
            and any(x.factor % rows == 0 for x in operands if x is not main)
        )
        first, second = operands
        penalty = first.penalty * second.factor + second.penalty * first.factor
        return main._replace(
            is_sum=main.is_sum or undoes_mean, factor=first.factor * second.factor, penalty=penalty
        )
    if name == "div":
        divisor = operands[1].factor
        makes_mean = divisor > 0 and divisor % rows == operands[0].terms % divisor == 0
        is_sum = operands[0].is_sum and is_literal(equation.invars[1]) and not makes_mean
        factor, penalty = np.divide([operands[0].factor, operands[0].penalty], divisor)
        return Value(is_sum, main.is_of_examples, factor, penalty=penalty)

    exponent = POWERS.get(name, equation.params.get("y"))
    if name == "pow" and is_literal(equation.invars[1]):
        exponent = operands[1].factor
    if exponent is not None:
        return main._replace(factor=np.float_power(operands[0].factor, exponent))
    return Value(False, main.is_of_examples, math.nan if size == 1 and main.is_of_examples else 1.0)
