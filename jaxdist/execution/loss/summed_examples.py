"""Finds results of a loss that are no means over its examples, and so change if the batch is split.

As in `compared_examples.py`, an operation that is not understood causes no warning.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.data.example_axes import (
    LeafAxes,
)
from jaxdist.execution.loss.compared_examples import ExampleAxes, follow_axes, mark_examples
from jaxdist.execution.loss.declared_metrics import Declared
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import UPDATED, Weights
from jaxdist.jaxprs.table import CALLS, name_of
from jaxdist.jaxprs.traversal import bodies, interpret, is_literal

# These operations keep a sum a sum.
LINEAR = ("add", "sub", "neg", "reshape", "squeeze", "reduce_sum")
# The mean of these functions of a mean is not that function of the whole mean.
NONLINEAR = ("sqrt", "rsqrt", "log", "log1p", "exp", "pow", "integer_pow", "square")
RATIO = "divides by a sum over its examples, such as that of a mask"


class Value(NamedTuple):
    """What is known of an array of the loss.

    Attributes:
      axes: those that count examples.
      is_sum: whether it adds up examples, and has not been divided by their number.
      is_divided: whether its examples have been divided by their number, so that their sum is a mean.
      is_total: whether it is a sum or a mean over the examples.
      nonlinearity: says how it depends on such a total other than linearly; empty if it does not.
      factors: the constants by which it has been multiplied or divided.
      radicand: the value of which it is the square root, as a norm is.
      is_one_hot: whether it comes from `jax.nn.one_hot`, so that its sum is the number of examples.
    """

    axes: ExampleAxes
    is_sum: bool = False
    is_divided: bool = False
    is_total: bool = False
    nonlinearity: str = ""
    factors: frozenset[complex] = frozenset()
    radicand: "Value | None" = None
    is_one_hot: bool = False


class Results(NamedTuple):
    """How the results of a loss differ from means over its examples.

    Attributes:
      is_loss_summed: whether the loss is a sum.
      nonlinearity: that of the loss; see `Value`.
      sums: the names of the undeclared metrics that are sums.
      ratios: those of the undeclared metrics that divide by a sum, as a masked mean does.
      rows: those of the undeclared metrics that have a row for each example.
    """

    is_loss_summed: bool = False
    nonlinearity: str = ""
    sums: Sequence[str] = ()
    ratios: Sequence[str] = ()
    rows: Sequence[str] = ()


def follow_results(trace: LossTrace, weights: Weights, batch_axes: LeafAxes) -> dict[str, Value]:
    """What is known of the loss and each undeclared metric; see `compares_examples` for the arguments."""
    example_axes, rows = mark_examples(trace, weights, batch_axes)
    if rows < 2:
        return {"loss": Value({})}
    values = _follow(trace.program, [*map(Value, example_axes)], rows)
    loss, aux = jax.tree.structure(trace.result).unflatten(values)

    metrics = {name: value for name, value in aux.items() if name != UPDATED}
    leaves = jax.tree.leaves_with_path(metrics, is_leaf=lambda x: isinstance(x, Value | Declared))
    named = {f"aux{jax.tree_util.keystr(path)}": x for path, x in leaves if isinstance(x, Value)}
    return {"loss": loss, **named}


def classify_results(values: dict[str, Value], of_whole_batch: dict[str, Value]) -> Results:
    """Finds the results that are no means, from `follow_results` of a part and, if known, the whole batch."""

    def is_sum(name: str) -> bool:
        # A factor that follows the size of the batch makes a mean of a sum, as in an ELBO.
        value = values[name]
        return value.is_sum and of_whole_batch.get(name, value).factors == value.factors

    metrics = {name: value for name, value in values.items() if name != "loss"}
    return Results(
        is_loss_summed=is_sum("loss"),
        nonlinearity=values["loss"].nonlinearity,
        sums=[*filter(is_sum, metrics)],
        ratios=[name for name, value in metrics.items() if value.nonlinearity == RATIO],
        rows=[name for name, value in metrics.items() if value.axes],
    )


def _follow(program: Any, arguments: Sequence[Value], rows: int) -> list[Value]:
    def apply(equation: Any, operands: list[Value]) -> list[Value]:
        name = name_of(equation)
        if name in CALLS:
            results = _follow(*bodies(equation, operands)[0], rows)
            if equation.params.get("name") == "_one_hot":
                return [result._replace(is_one_hot=True) for result in results]
            return results
        if name == "convert_element_type":
            return operands
        if name == "reduce_sum" and operands[0].is_one_hot and not equation.outvars[0].aval.shape:
            return [Value({})]
        if _is_square(equation) and operands[0].radicand is not None:
            return [operands[0].radicand]

        depends_on_examples = any(x.axes or x.is_total or x.nonlinearity for x in operands)
        if bodies(equation, operands) or not depends_on_examples:
            return [Value({}) for _ in equation.outvars]
        results = [_follow_sums(equation, operands, x.aval, rows) for x in equation.outvars]
        return [_follow_totals(equation, operands, result) for result in results]

    return interpret(program, arguments, apply, lambda *_: Value({}))


def _is_square(equation: Any) -> bool:
    match name_of(equation), equation.invars:
        case "integer_pow", _:
            return equation.params["y"] == 2
        case "pow", (_, exponent):
            return is_literal(exponent) and np.array_equal(exponent.val, 2)
        case "mul", (left, right):
            return left is right
    return name_of(equation) == "square"


def _follow_totals(equation: Any, operands: Sequence[Value], result: Value) -> Value:
    """Adds to a result whether it is a total of the examples, or a nonlinear function of one."""
    if result.axes:  # Statistics that go back into the examples are those of a normalization.
        return result
    name = name_of(equation)
    is_total = any(operand.is_total for operand in operands)
    nonlinearity = next((x.nonlinearity for x in operands if x.nonlinearity), "")
    if name == "div" and operands[1].is_total:
        nonlinearity = RATIO
    elif name in NONLINEAR and is_total:
        nonlinearity = nonlinearity or f"takes the {name} of a mean or a sum over its examples"
    is_total = is_total or (name == "reduce_sum" and bool(operands[0].axes))
    radicand = operands[0] if name == "sqrt" else None
    return result._replace(is_total=is_total, nonlinearity=nonlinearity, radicand=radicand)


def _follow_sums(equation: Any, operands: Sequence[Value], result: Any, rows: int) -> Value:
    name = name_of(equation)
    operand_axes = [operand.axes for operand in operands]
    axes = follow_axes(equation, operand_axes, result) if any(operand_axes) else {}
    is_sum = any(operand.is_sum for operand in operands)
    is_divided = any(operand.is_divided for operand in operands)
    factors = frozenset(factor for operand in operands for factor in operand.factors)

    if name in ("mul", "div"):
        if _may_divide_by_examples(equation, operands, rows):
            return Value(axes, is_divided=True)
        factors |= {complex(x.val) for x in equation.invars if is_literal(x) and not np.ndim(x.val)}
        return Value(axes, is_sum and not axes, is_divided, factors=factors)
    if name not in LINEAR:
        return Value(axes)
    adds_examples = name == "reduce_sum" and bool(operands[0].axes) and not axes
    if adds_examples and not is_divided:
        is_sum = True
    return Value(axes, is_sum and not axes, is_divided, factors=factors)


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
