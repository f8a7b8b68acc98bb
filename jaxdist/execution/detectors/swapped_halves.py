"""Measures whether the examples of a batch interact in a loss, so that splitting the batch changes it.

With A and B each half as large as a microbatch, and one key for all four calls,

    f(A, A) + f(B, B) = f(A, B) + f(B, A)

holds for every f that adds up terms of single examples, with any dropout. Each worker tests its own examples.
Batch statistics break the equation by nature, so the calls are repeated with the statistics held fixed.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.execution.detectors.findings import Probe
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.jaxprs.editing import run_equation
from jaxdist.jaxprs.table import CALLS, REARRANGEMENTS, SUMS, get_primitive_name
from jaxdist.jaxprs.traversal import interpret, list_bodies, propagate
from jaxdist.worker.layout import split_examples

MOST_PAIRS = 4
LINEAR = {"add", "sub", "neg", "mul", "div", "reduce_sum", *REARRANGEMENTS}
# A long sum in float32 is rounded many times.
LEAST_TOLERANCE = 16 * float(np.finfo(np.float32).eps)


class Value(NamedTuple):
    """An array of the loss."""

    array: Any
    magnitude: Callable[[], Any]  # Adds up its terms without their signs, to bound its rounding.
    summed_size: int = 0  # The size of the array whose sum along the first axis it comes from.


def measure_interactions(
    probe: Probe,
    trace: LossTrace,
    axes: Mapping[int, int],
    places: Sequence[int],
) -> np.ndarray:
    """Whether the equation fails for each result: in row 0 as it is, and in row 1 with fixed statistics.

    `trace` is that of the loss for a part of a worker's batch, and `places` are the positions of the results
    to test. `axes` has the axis of the examples for each argument that holds some.
    """
    place, axis = next(iter(axes.items()))
    rows = trace.program.in_avals[place].shape[axis]
    half = rows // 2
    roundings = _find_roundings(trace, rows)
    evaluate = jax.jit(partial(_evaluate, trace, places))

    def run_calls(*arguments: jax.Array) -> jax.Array:
        pairs = min(arguments[place].shape[axis] // (2 * half), MOST_PAIRS)
        halves = {i: _stack_halves(arguments[i], axes[i], half, pairs) for i in axes}

        def join(first: Any, second: Any) -> list[jax.Array]:
            joined = list(arguments)
            for i, axis in axes.items():
                odd_row = lax.slice_in_dim(arguments[i], 2 * half, rows, axis=axis)
                pieces = [halves[i][first], halves[i][second], odd_row]
                joined[i] = split_examples(lax.concatenate(pieces, axis), axis)
            return joined

        def call(statistics: list[jax.Array], choice: jax.Array) -> Any:
            return evaluate(join(choice[0], choice[1]), statistics, choice[2] == 1)

        statistics, _ = jax.eval_shape(evaluate, join(0, 0), [], jnp.bool_(False))
        modes = [0, 1] if statistics else [0]
        swaps = [(0, 0), (1, 1), (0, 1), (1, 0)]
        choices = [(2 * k + a, 2 * k + b, x) for x in modes for k in range(pairs) for a, b in swaps]
        zeros = jax.tree.map(jnp.zeros_like, statistics)
        # The first call is repeated, which shows the noise of kernels that are not deterministic.
        _, results = lax.scan(call, zeros, jnp.array([choices[0], *choices], jnp.int32))

        has_failed = []
        for (values, magnitudes), i in zip(results, places, strict=True):
            shape = (len(modes), pairs, len(swaps), -1)
            aa, bb, ab, ba = jnp.unstack(values[1:].reshape(shape), axis=2)
            tolerance = (LEAST_TOLERANCE + 2 * roundings[i]) * magnitudes[1:].reshape(shape).sum(2)
            tolerance += 4 * jnp.abs(values[0] - values[1]).max()
            may_be_statistic = bool(statistics) and values.ndim > 1
            defects = jnp.abs((aa - ab) + (bb - ba))
            has_failed.append((defects > tolerance).any((1, 2)) & (not may_be_statistic))
        return jnp.stack(has_failed, 1)

    return probe(run_calls)[[0, -1]]


def _stack_halves(x: jax.Array, axis: int, half: int, pairs: int) -> jax.Array:
    """Pairs the first halves with the last ones, because a batch may be sorted by length or by source."""
    last = x.shape[axis] // half - 1
    order = [i for k in range(pairs) for i in (k, last - k)]
    halves = [lax.slice_in_dim(x, i * half, (i + 1) * half, axis=axis) for i in order]
    return split_examples(jnp.stack(halves), axis + 1)


def _evaluate(
    trace: LossTrace, places: Sequence[int], arguments: Any, fixed: list[Any], is_fixed: jax.Array
) -> tuple[list[Any], list[Any]]:
    """The batch statistics that a call has used, and the results at `places` with their magnitudes.

    A statistic is an array of sums along the first axis that goes back into what was summed.
    """
    statistics = []

    def wrap(array: Any, *_: Any) -> Value:
        return Value(array, cache(lambda: jnp.abs(array)))

    def apply(equation: Any, operands: list[Value]) -> list[Value]:
        name = get_primitive_name(equation)
        if name in CALLS:
            return interpret(*list_bodies(equation, operands)[0], apply, wrap)
        size = max((getattr(x.aval, "size", 0) for x in equation.outvars), default=0)
        for i, x in enumerate(operands):
            if x.summed_size and np.ndim(x.array) and size and size % x.summed_size == 0:
                used = lax.select(is_fixed, fixed[len(statistics)], x.array) if fixed else x.array
                statistics.append(used)
                operands[i] = wrap(used)

        arrays = run_equation(trace.program, equation, [x.array for x in operands])
        summed_size = max((x.summed_size for x in operands), default=0)
        if name in ("reduce_sum", "psum") and 0 in equation.params["axes"]:
            summed_size = max(summed_size, equation.invars[0].aval.size)
        fields: dict[str, Any] = {"summed_size": summed_size if size < summed_size else 0}
        if name in LINEAR:
            fields["magnitude"] = cache(partial(_add_magnitudes, trace, equation, operands))
        return [wrap(x)._replace(**fields) for x in arrays]

    values = interpret(trace.program, map(wrap, arguments), apply, wrap)
    results = [(values[i].array, values[i].magnitude()) for i in places]
    return statistics, jax.tree.map(lambda x: jnp.asarray(x, jnp.float32), results)


def _add_magnitudes(trace: LossTrace, equation: Any, operands: Sequence[Value]) -> jax.Array:
    magnitudes = [x.magnitude() for x in operands]
    if get_primitive_name(equation) in ("add", "sub"):
        return magnitudes[0] + magnitudes[1]
    if get_primitive_name(equation) == "div":
        magnitudes[1] = operands[1].array
    return jnp.abs(run_equation(trace.program, equation, magnitudes)[0])


def _find_roundings(trace: LossTrace, rows: int) -> list[float]:
    """For each result, the resolution of the coarsest dtype that it has had since it summed examples.

    What rounds a single example is the same in all calls, and cancels.
    """

    def transfer(equation: Any, operands: list[float]) -> float:
        name = get_primitive_name(equation)
        avals = [x.aval for x in equation.outvars if hasattr(x.aval, "dtype")]
        floats = [x.dtype for x in avals if jnp.issubdtype(x.dtype, jnp.floating)]
        # A divisor that differs between the calls is an interaction, however it is rounded.
        rounding = max(operands[:1] if name == "div" else operands, default=0.0)
        if name in SUMS or name == "cumsum":
            if name == "dot_general" and rounding:  # A TPU rounds the factors of a product.
                floats.append(jnp.bfloat16)
        elif not rounding or (name not in LINEAR and any(x.size % rows == 0 for x in avals)):
            return 0.0
        return max([rounding, *(float(jnp.finfo(x).eps) for x in floats)])

    arguments = [0.0] * len(trace.program.in_avals)
    return propagate(trace.program, arguments, transfer, empty=0.0, join=max)
