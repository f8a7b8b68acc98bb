"""Measures whether an array of a loss is a sum or an extreme over separate examples.

With A and B two parts of the batch, and f the array for a batch of two parts, that means

    f(A, A) + f(B, B) = f(A, B) + f(B, A)    and    f(A, B) = f(B, A).

All four calls run the same program, so that they round each example alike. They get the same feedback and
batch statistics, and constants in place of random numbers.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.execution.detectors.findings import Probe
from jaxdist.execution.loss.loss_trace import LossTrace
from jaxdist.execution.whole_batch.events import Feedback
from jaxdist.execution.whole_batch.outline import LOSS, Claim, Outline
from jaxdist.execution.whole_batch.values import Kind
from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.editing import (
    list_shapes,
    list_types,
    make_slicer,
    map_equations,
    remove_prints,
    run_equation,
    trace_equation,
)
from jaxdist.jaxprs.questions import draws_numbers
from jaxdist.jaxprs.table import CALLS, KERNELS, REARRANGEMENTS, get_primitive_name
from jaxdist.jaxprs.taps import get_tapped_shape, run_tapped
from jaxdist.jaxprs.traversal import interpret, list_bodies, walk_equations
from jaxdist.worker import ordered_sum
from jaxdist.worker.layout import split_examples

LINEAR = {"add", "sub", "neg", "mul", "div", "reduce_sum", *REARRANGEMENTS}
# A long sum in float32 is rounded many times.
LEAST_TOLERANCE = 64 * float(np.finfo(np.float32).eps)
# A kernel may round an example differently in another row.
ORDER_TOLERANCE = 1e-3
# That may decide a tie, and so change a metric such as an accuracy.
COUNT_TOLERANCE = 2e-2
# A uniform number from these bits is 0.1, with which dropout keeps its input.
BITS = 0x1999999999999999


class Value(NamedTuple):
    """An array of the loss."""

    array: Any
    magnitude: Callable[[], Any]  # Adds up its terms without their signs, to bound its rounding.


def find_false_claims(
    probe: Probe,
    enter_mesh: Callable[[], AbstractContextManager[None]],
    trace: LossTrace,
    outline: Outline,
    *,
    may_take_first: bool,
) -> list[Claim] | None:
    """The claims that fail for a loss of two parts; None if it cannot be called without side effects.

    With `may_take_first`, the loss may ignore its second part, because it is written for a single example.
    """
    claims = outline.claims
    if not claims:
        return []
    with enter_mesh():
        program = map_equations(trace.program, _replace_draw)
    if any(get_primitive_name(x) == "io_callback" for x in walk_equations(program)):
        return None

    events = outline.events
    feedback = events.select(Feedback, (outline.active | events.statistics) & ~events.offsets)
    taps = [x.whole for x in feedback.values()]
    shapes = [get_tapped_shape(program, tap) for tap in taps]
    count = len(program.in_avals)

    def run(given: Sequence[Any], wanted: Sequence[Any], arguments: Any, fixed: Any) -> list[Any]:
        _, found = run_tapped(program, arguments, dict(zip(given, fixed, strict=True)), wanted)
        return [found[tap] for tap in wanted]

    with enter_mesh():
        types = list_types(program)
        natural = jax.make_jaxpr(partial(run, [], taps))(types, []) if taps else None
        claimed = jax.make_jaxpr(partial(run, taps, [x.tap for x in claims]))(types, shapes)
    find_feedback = (
        None if natural is None else make_slicer(remove_prints(natural))(range(len(taps)))
    )
    cut = make_slicer(remove_prints(claimed))(range(len(claims)))
    evaluate = jax.jit(partial(_evaluate, cut.program))

    has_kernel = any(get_primitive_name(x).startswith(KERNELS) for x in walk_equations(program))
    is_random = draws_numbers(program) or (has_kernel and draws_numbers(trace.program))
    has_positions = any(x.has_rows for x in feedback.values())
    eps = _find_eps(program)
    order_tolerance = np.inf if is_random or has_positions else ORDER_TOLERANCE + 2 * eps
    tolerances = [_choose_tolerance(claim, eps, program) for claim in claims]

    def run_calls(*parts: Sequence[jax.Array]) -> jax.Array:
        def join(choice: Any) -> dict[int, jax.Array]:
            leaves = [
                _join(aval.shape, xs, choice)
                for aval, *xs in zip(program.in_avals, *parts, strict=True)
            ]
            return dict(enumerate(leaves))

        fixed = [] if find_feedback is None else find_feedback(join(jnp.array([0, 1])))

        def call(choice: jax.Array) -> Any:
            arguments = join(choice) | dict(enumerate(fixed, count))
            return evaluate([arguments[i] for i in cut.reads])

        # The first call is repeated, which shows the noise of kernels that are not deterministic.
        results = lax.map(call, jnp.array([(0, 0), (0, 0), (1, 1), (0, 1), (1, 0)]))
        compare = partial(_is_false, order_tolerance=order_tolerance, may_take_first=may_take_first)
        return jnp.stack([*map(compare, claims, results, tolerances, strict=True)])

    return [claim for claim, is_false in zip(claims, probe(run_calls), strict=True) if is_false]


def _choose_tolerance(claim: Claim, eps: float, program: Jaxpr) -> float:
    """What rounds a single example is the same in all calls, and cancels, unless experts move it."""
    value = claim.value
    if value.kind is Kind.EXAMPLES:  # Nothing is known of its sums.
        return LEAST_TOLERANCE + 2 * eps
    if claim.result != LOSS and value.reads_weights and not value.is_trained:
        return COUNT_TOLERANCE
    is_routed = any(get_primitive_name(x) in ("sort", "cumsum") for x in walk_equations(program))
    return LEAST_TOLERANCE + 2 * value.rounding + is_routed * eps / 16


def _is_false(
    claim: Claim, results: Any, tolerance: float, *, order_tolerance: float, may_take_first: bool
) -> jax.Array:
    (again, aa, bb, ab, ba), magnitudes = results
    merge = {Kind.MAX: jnp.maximum, Kind.MIN: jnp.minimum}.get(claim.value.kind, jnp.add)
    # The rounding of one element of an array may be that of its largest.
    magnitude = ordered_sum(magnitudes[1:]).max(initial=0)
    noise = 4 * jnp.abs(again - aa).max(initial=0)
    interacts = jnp.abs(merge(aa, bb) - merge(ab, ba)) > tolerance * magnitude + noise
    has_order = jnp.abs(ab - ba) > (tolerance + order_tolerance) * magnitude + noise
    reads_second = jnp.maximum(jnp.abs(ab - aa), jnp.abs(ba - bb)) > tolerance * magnitude + noise
    return (interacts | has_order).any() & (reads_second.any() | (not may_take_first))


def _join(shape: tuple[int, ...], parts: Sequence[jax.Array], choice: jax.Array) -> jax.Array:
    """An argument of the loss for two chosen parts."""
    axes = [i for i, length in enumerate(shape) if length != parts[0].shape[i]]
    if not axes:
        return parts[0]
    chosen = [lax.select_n(choice[i], *parts) for i in range(2)]
    return split_examples(lax.concatenate(chosen, axes[0]), axes[0])


def _replace_draw(equation: JaxprEqn) -> list[JaxprEqn]:
    if get_primitive_name(equation) != "random_bits":
        return [equation]
    aval = get_array_type(equation.outvars[0])
    bits = aval.dtype.type(BITS >> (64 - equation.params["bit_width"]))
    with equation.ctx.manager:
        draw = jax.jit(lambda _: jnp.full(aval.shape, bits))
        constant = trace_equation(draw, *list_shapes(equation.invars))
    return [constant.replace(invars=equation.invars, outvars=equation.outvars)]


def _evaluate(program: Jaxpr, arguments: Sequence[Any]) -> list[tuple[Any, Any]]:
    """The results of a jaxpr with their magnitudes."""

    def wrap(array: Any, *_: Any) -> Value:
        return Value(array, cache(lambda: jnp.abs(array)))

    def apply(equation: JaxprEqn, operands: list[Value]) -> list[Value]:
        name = get_primitive_name(equation)
        if name in CALLS:
            return interpret(*list_bodies(equation, operands)[0], apply, wrap)
        values = [*map(wrap, run_equation(program, equation, [x.array for x in operands]))]
        if name not in LINEAR:
            return values
        return [
            Value(values[0].array, cache(partial(_add_magnitudes, program, equation, operands)))
        ]

    values = interpret(program, map(wrap, arguments), apply, wrap)
    results = [(x.array, x.magnitude()) for x in values]
    return jax.tree.map(lambda x: jnp.real(jnp.asarray(x)).astype(jnp.float32), results)


def _add_magnitudes(program: Jaxpr, equation: JaxprEqn, operands: Sequence[Value]) -> Any:
    magnitudes = [x.magnitude() for x in operands]
    if get_primitive_name(equation) in ("add", "sub"):
        equation = equation.replace(primitive=lax.add_p)
    if get_primitive_name(equation) == "div":
        magnitudes[1] = operands[1].array
    return jnp.abs(run_equation(program, equation, magnitudes)[0])


def _find_eps(program: Jaxpr) -> float:
    """The resolution of the coarsest dtype of a jaxpr."""
    avals = [x.aval for equation in walk_equations(program) for x in equation.outvars]
    dtypes = {getattr(x, "dtype", jnp.int32) for x in avals}
    floats = [dtype for dtype in dtypes if jnp.issubdtype(dtype, jnp.floating)]
    return max((float(jnp.finfo(dtype).eps) for dtype in floats), default=0.0)
