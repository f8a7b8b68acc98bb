"""Finds results of a loss that are no means over its examples, and so change with `accumulate`.

As in `compared_examples.py`, an operation that is not understood causes no warning.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.execution.loss.compared_examples import ExampleAxes, follow_axes, mark_examples
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED, Weights
from jaxdist.jaxprs.table import CALLS, name_of
from jaxdist.jaxprs.traversal import bodies, interpret, is_literal
from jaxdist.utils.result_warnings import warn

# These operations keep a sum a sum.
LINEAR = ("add", "sub", "neg", "convert_element_type", "reshape", "squeeze", "reduce_sum")
# The mean of these functions of a mean is not that function of the whole mean.
NONLINEAR = ("sqrt", "rsqrt", "log", "log1p", "exp", "pow", "integer_pow", "square")


class Value(NamedTuple):
    """What is known of an array of the loss.

    Attributes:
      axes: those that count examples.
      is_sum: whether it adds up examples, and has not been divided by their number.
      is_divided: whether its examples have been divided by their number, so that their sum is a mean.
      is_total: whether it is a sum or a mean over the examples.
      nonlinearity: says how it depends on such a total other than linearly; empty if it does not.
    """

    axes: ExampleAxes
    is_sum: bool = False
    is_divided: bool = False
    is_total: bool = False
    nonlinearity: str = ""


def warn_of_summed_examples(
    trace: LossTrace, weights: Weights, holds_examples: Sequence[bool], *, parts: int
) -> None:
    """Warns of a loss or a metric that is a sum over the examples, or has a row for each of them.

    The arguments are those of `warn_of_compared_examples`.
    """
    example_axes, rows = mark_examples(trace, weights, holds_examples)
    if rows < 2:
        return
    values = _follow(trace.program, [*map(Value, example_axes)], rows)
    loss, aux = jax.tree.structure(trace.result).unflatten(values)
    metrics = {name: value for name, value in aux.items() if name != UPDATED}
    named = {"the loss": loss}
    for path, value in jax.tree.leaves_with_path(metrics, is_leaf=lambda x: isinstance(x, Value)):
        named[f"aux{jax.tree_util.keystr(path)}"] = value

    sums = [name for name, value in named.items() if value.is_sum]
    if sums:
        warn(
            f"{trace.name} returns a sum over its examples in {', '.join(sums[:5])}, but accumulate={parts} "
            f"takes the mean of the microbatches, which is {parts} times smaller; return a mean instead"
        )
    if loss.nonlinearity:
        warn(
            f"{trace.name} {loss.nonlinearity}, but accumulate={parts} does that for each microbatch, which "
            "changes the loss and its gradient; return a plain mean, with weights from jd.data.mask_weights "
            "in place of a mask or of class weights, or write accumulate=1"
        )
    with_rows = [name for name, value in named.items() if value.axes]
    if with_rows:
        warn(
            f"{trace.name} returns a row for each example in {', '.join(with_rows[:5])}, but "
            f"accumulate={parts} averages the rows of different microbatches; compute your metrics in the "
            "loss, and return their means"
        )


def _follow(program: Any, arguments: Sequence[Value], rows: int) -> list[Value]:
    def apply(equation: Any, operands: list[Value]) -> list[Value]:
        name = name_of(equation)
        if name in CALLS:
            return _follow(*bodies(equation, operands)[0], rows)
        depends_on_examples = any(x.axes or x.is_total or x.nonlinearity for x in operands)
        if bodies(equation, operands) or not depends_on_examples:
            return [Value({}) for _ in equation.outvars]
        results = [_follow_sums(equation, operands, x.aval, rows) for x in equation.outvars]
        return [_follow_totals(equation, operands, result) for result in results]

    return interpret(program, arguments, apply, lambda *_: Value({}))


def _follow_totals(equation: Any, operands: Sequence[Value], result: Value) -> Value:
    """Adds to a result whether it is a total of the examples, or a nonlinear function of one."""
    if result.axes:  # Statistics that go back into the examples are those of a normalization.
        return result
    name = name_of(equation)
    is_total = any(operand.is_total for operand in operands)
    nonlinearity = next((x.nonlinearity for x in operands if x.nonlinearity), "")
    if name == "div" and operands[1].is_total:
        nonlinearity = "divides by a sum over its examples, such as that of a mask"
    elif name in NONLINEAR and is_total:
        nonlinearity = nonlinearity or f"takes the {name} of a mean or a sum over its examples"
    is_total = is_total or (name == "reduce_sum" and bool(operands[0].axes))
    return result._replace(is_total=is_total, nonlinearity=nonlinearity)


def _follow_sums(equation: Any, operands: Sequence[Value], result: Any, rows: int) -> Value:
    name = name_of(equation)
    operand_axes = [operand.axes for operand in operands]
    axes = follow_axes(equation, operand_axes, result) if any(operand_axes) else {}
    is_sum = any(operand.is_sum for operand in operands)
    is_divided = any(operand.is_divided for operand in operands)

    if name in ("mul", "div"):
        if _may_divide_by_examples(equation, operands, rows):
            return Value(axes, is_divided=True)
        return Value(axes, is_sum and not axes, is_divided)
    if name not in LINEAR:
        return Value(axes)
    adds_examples = name == "reduce_sum" and bool(operands[0].axes) and not axes
    if adds_examples and not is_divided:
        is_sum = True
    return Value(axes, is_sum and not axes, is_divided)


def _may_divide_by_examples(equation: Any, operands: Sequence[Value], rows: int) -> bool:
    """Whether a product or a quotient has a factor that is, or may be, one over the number of examples."""
    is_quotient = name_of(equation) == "div"
    factors = equation.invars[1:] if is_quotient else equation.invars
    for atom in factors:
        if is_literal(atom) and not np.ndim(atom.val):
            number = abs(complex(atom.val))
            divisor = number if is_quotient else 1 / (number or math.inf)
            multiple = divisor / rows
            if not 0.5 < multiple < math.inf:
                return False
            return math.isclose(multiple, round(multiple), rel_tol=1e-2)
    # A factor that is computed, such as the count of a mask, may be anything.
    return not all(operand.axes for operand in operands)
