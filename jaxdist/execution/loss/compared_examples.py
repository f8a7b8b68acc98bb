"""Finds a loss that compares the examples of its batch with each other, such as a contrastive one.

The axis of the examples is followed through the jaxpr. A loss compares them if it reduces an array that has
this axis twice, or accumulates along it. An operation that is not understood loses the axis, and so causes
no warning.
"""

import math
from collections.abc import Sequence
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.data.example_axes import (
    LeafAxes,
)
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.loss.model_calls import Weights
from jaxdist.jaxprs import ClosedJaxpr
from jaxdist.jaxprs.editing import pruned
from jaxdist.jaxprs.table import ELEMENTWISE, OF_ANY_DTYPE, name_of, scan_sizes
from jaxdist.jaxprs.traversal import bodies, interpret

# The axes of an array that count examples, each with its number of rows for one example. That number is
# above 1 if the axis was merged with another one, as for the tokens of all sequences.
ExampleAxes = dict[int, int]

# These functions of `jax.numpy` sum over pairs, but keep only the pair of each example with itself.
_DIAGONALS = "diagonal", "trace"


def compares_examples(trace: LossTrace, weights: Weights, batch_axes: LeafAxes) -> bool:
    """Whether a loss compares the examples of its batch with each other.

    Args:
      trace: that of the loss for one microbatch.
      weights: the shapes of the parameters.
      batch_axes: the axis of the examples in each leaf of the batch.
    """
    input_axes, rows = mark_examples(trace, weights, batch_axes)
    if rows < 2:  # An axis of length 1 cannot be followed through a reshape.
        return False

    is_loss = [place == 0 for place in range(len(trace.program.out_avals))]
    program, is_read = pruned(trace.program, is_loss)
    return _has_comparison(program, [*compress(input_axes, is_read)])


def mark_examples(
    trace: LossTrace, weights: Weights, batch_axes: LeafAxes
) -> tuple[list[ExampleAxes], int]:
    """The axes of the examples in each argument of a traced loss, and the number of examples."""
    axes: list[ExampleAxes] = [{} for _ in trace.program.in_avals]
    rows = 0
    for place, axis in enumerate(batch_axes, start=len(jax.tree.leaves(weights))):
        if axis is not None:
            axes[place] = {axis: 1}
            rows = trace.program.in_avals[place].shape[axis]
    return axes, rows


def _has_comparison(program: ClosedJaxpr, input_axes: Sequence[ExampleAxes]) -> bool:
    comparisons: list[Any] = []

    def follow(body: ClosedJaxpr, operands: Sequence[ExampleAxes]) -> list[ExampleAxes]:
        return interpret(body, operands, apply, lambda *_: {})

    def apply(equation: Any, operands: list[ExampleAxes]) -> list[ExampleAxes]:
        if not any(operands) or equation.params.get("name") in _DIAGONALS:
            return [{} for _ in equation.outvars]
        inside = bodies(equation, operands)
        if name_of(equation) == "scan":
            fixed, carried = scan_sizes(equation.params)
            slices = [_remove_axes(x, [0]) for x in operands[fixed + carried :]]
            results = follow(inside[0][0], [*operands[: fixed + carried], *slices])
            stacks = [{axis + 1: rows for axis, rows in x.items()} for x in results[carried:]]
            return [*results[:carried], *stacks]
        if inside:
            return [follow(*body) for body in inside][-1]

        if _is_comparison(equation, operands):
            comparisons.append(equation)
        return [follow_axes(equation, operands, x.aval) for x in equation.outvars]

    follow(program, input_axes)
    return bool(comparisons)


def _is_comparison(equation: Any, operands: Sequence[ExampleAxes]) -> bool:
    name = name_of(equation)
    if name in ("cumsum", "cumlogsumexp"):  # A Cox loss adds up the risks of the later examples.
        is_float = jnp.issubdtype(equation.outvars[0].aval.dtype, jnp.floating)
        return is_float and operands[0].get(equation.params["axis"]) == 1
    if name == "dot_general":
        reduced, _ = equation.params["dimension_numbers"]
    elif _is_reduction(equation):
        reduced = [equation.params["axes"]]
    else:
        return False

    for axes, reduced_axes in zip(operands, reduced, strict=False):
        unmerged = {axis for axis, rows in axes.items() if rows == 1}
        if len(unmerged) > 1 and unmerged.intersection(reduced_axes):
            return True
    return False


def _is_reduction(equation: Any) -> bool:
    return name_of(equation).startswith(("reduce_", "arg")) and "axes" in equation.params


def follow_axes(equation: Any, operands: Sequence[ExampleAxes], result: Any) -> ExampleAxes:
    """The axes of the examples in a result of an equation that holds no jaxpr."""
    name = name_of(equation)
    options = equation.params
    first = operands[0]
    if _is_reduction(equation):
        return _remove_axes(first, options["axes"])
    match name:
        case "squeeze":
            return _remove_axes(first, options["dimensions"])
        case "unstack":
            return _remove_axes(first, [options["axis"]])
        case "transpose":
            return _select_axes(first, options["permutation"])
        case "broadcast_in_dim":
            return {options["broadcast_dimensions"][axis]: rows for axis, rows in first.items()}
        case "reshape":
            return _follow_reshape(first, equation.invars[0].aval.shape, result.shape)
        case "dot_general":
            return _follow_product(equation, *operands)
        case "gather":
            return _follow_gather(equation, *operands)

    shape = list(getattr(result, "shape", ()))
    keeps_axes = name in ELEMENTWISE or name in OF_ANY_DTYPE
    result_axes: ExampleAxes = {}
    for axes, operand in zip(operands, equation.invars, strict=True):
        if not axes or operand.aval.ndim != len(shape):
            continue
        if keeps_axes:
            result_axes |= {axis: rows for axis, rows in axes.items() if shape[axis] > 1}
        elif 0 in axes and operand.aval.shape[0] == shape[0]:  # as in convolutions and kernels
            result_axes[0] = axes[0]
    return result_axes


def _select_axes(axes: ExampleAxes, order: Sequence[int], start: int = 0) -> ExampleAxes:
    """The axes of a result that has these axes of an operand, from the position `start` on."""
    return {place: axes[axis] for place, axis in enumerate(order, start) if axis in axes}


def _remove_axes(axes: ExampleAxes, removed: Sequence[int]) -> ExampleAxes:
    remaining = [axis for axis in range(max(axes, default=0) + 1) if axis not in removed]
    return _select_axes(axes, remaining)


def _follow_reshape(axes: ExampleAxes, old: Sequence[int], new: Sequence[int]) -> ExampleAxes:
    result_axes: ExampleAxes = {}
    for axis, rows in axes.items():
        examples = old[axis] // rows
        for place, length in enumerate(new):
            begins_alike = math.prod(new[:place]) == math.prod(old[:axis])
            if begins_alike and examples > 1 and length % examples == 0:
                result_axes[place] = length // examples
    return result_axes


def _follow_product(equation: Any, left: ExampleAxes, right: ExampleAxes) -> ExampleAxes:
    """A `dot_general` has its batch axes first, and then the free axes of each operand."""
    contracted, batched = equation.params["dimension_numbers"]
    result_axes: ExampleAxes = {}
    start = len(batched[0])
    for side, axes in enumerate((left, right)):
        bound = {*contracted[side], *batched[side]}
        free = [axis for axis in range(equation.invars[side].aval.ndim) if axis not in bound]
        result_axes |= _select_axes(axes, batched[side]) | _select_axes(axes, free, start)
        start += len(free)
    return result_axes


def _follow_gather(equation: Any, table: ExampleAxes, indices: ExampleAxes) -> ExampleAxes:
    """A `gather` has the axes of its slices at `offset_dims`, and those of its indices elsewhere."""
    numbers = equation.params["dimension_numbers"]
    shape = equation.outvars[0].aval.shape
    slice_axes = _remove_axes(
        table, [*numbers.collapsed_slice_dims, *numbers.operand_batching_dims]
    )
    result_axes = {numbers.offset_dims[axis]: rows for axis, rows in slice_axes.items()}
    others = [axis for axis in range(len(shape)) if axis not in numbers.offset_dims]
    result_axes |= {place: indices[axis] for axis, place in enumerate(others) if axis in indices}
    return {axis: rows for axis, rows in result_axes.items() if shape[axis] > 1}
