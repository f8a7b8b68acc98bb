"""One equation of a loss with its partner in the trace of a part, and what it does with examples."""

import math
from typing import NamedTuple

import jax.numpy as jnp

from jaxdist.execution.loss.model_calls import is_own_derivative
from jaxdist.execution.whole_batch.edges import (
    Edge,
    Shapes,
    is_row_wise,
)
from jaxdist.execution.whole_batch.values import (
    ACCUMULATIONS,
    COPIES,
    REDUCED,
    Kind,
)
from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.bodies import can_replace_bodies
from jaxdist.jaxprs.pairing import Partner
from jaxdist.jaxprs.questions import JAX_FOLDER
from jaxdist.jaxprs.table import CALLS, count_scan_operands, get_primitive_name
from jaxdist.jaxprs.taps import Tap
from jaxdist.jaxprs.traversal import interpret, list_nested_jaxprs


class Scope(NamedTuple):
    """Where a body is.

    Attributes:
      whole: its path in the trace of the whole batch.
      part: that in the trace of a part; None if its operands cannot be tapped there.
      has_shapes: whether its partner has the shapes of a part.
      is_chunk: whether a scan over the examples gives it a few of them, whose shape never grows.
      is_fused: whether it has a custom derivative, which takes no feedback.
    """

    whole: Tap = ()
    part: Tap | None = ()
    has_shapes: bool = True
    is_chunk: bool = False
    is_fused: bool = False


class Step(NamedTuple):
    """An equation of the whole batch, with its partner, its operands and the shapes of its results."""

    equation: JaxprEqn
    partner: Partner | None
    edges: list[Edge]
    results: list[Shapes]
    place: Tap
    scope: Scope

    @property
    def name(self) -> str:
        """The name of its primitive."""
        return get_primitive_name(self.equation)

    @property
    def is_paired(self) -> bool:
        """Whether its shapes for a part are known."""
        has_partner = self.partner is not None and self.partner.position is not None
        return has_partner and self.scope.has_shapes

    @property
    def has_examples(self) -> bool:
        """Whether an operand has examples."""
        return any(edge.value.kind is Kind.EXAMPLES for edge in self.edges)

    @property
    def grows(self) -> bool:
        """Whether a result has examples."""
        return any(shapes.grows for shapes in self.results)

    @property
    def scans_examples(self) -> bool:
        """Whether it is a scan that is longer for more examples."""
        if self.partner is None or not self.is_paired:
            return False
        return self.partner.equation.params["length"] != self.equation.params["length"]


def is_transparent(equation: JaxprEqn) -> bool:
    """Whether a call has the derivative of its body, as those of JAX itself do."""
    if can_replace_bodies(equation) or is_own_derivative(equation):
        return True
    file = str(list_nested_jaxprs(equation)[0].debug_info.func_filename)
    return get_primitive_name(equation) == "custom_jvp_call" and file.startswith(JAX_FOLDER)


def sums_one_term(step: Step) -> bool:
    """Whether an operation is a sum that has a single term in a part."""
    operand, result = step.edges[0].shapes.part, step.results[0].part
    if step.name != "reduce_sum" or operand is None or result is None:
        return False
    return math.prod(operand) == math.prod(result)


def ranks_examples(step: Step) -> bool:
    """Whether an operation ranks the examples. Sorting by integers, as by experts, may only reorder them."""
    if step.name not in ("top_k", "sort", "argmax", "argmin"):
        return False
    edge = step.edges[0]
    is_known = edge.shapes.part is not None and len(edge.shapes.part) == len(edge.shapes.whole)
    is_real = jnp.issubdtype(edge.dtype, jnp.floating)
    return is_known and is_real and not is_row_wise(step.equation, 0, edge.shapes, step.results[0])


def numbers_examples(step: Step) -> bool:
    """Whether an operation on constants gives each example another value."""
    if step.name == "iota":
        return step.equation.params["dimension"] in step.results[0].example_axes
    if step.name in COPIES:
        return False
    with_rows = [(i, x) for i, x in enumerate(step.edges) if x.shapes.grows]
    return not with_rows or not all(
        is_row_wise(step.equation, i, x.shapes, step.results[0]) for i, x in with_rows
    )


def find_accumulation(scan: JaxprEqn, index: int) -> Kind | None:
    """How the body of a scan adds terms to one carried array; None if it does anything else with it."""

    def apply(equation: JaxprEqn, operands: list[Kind | None]) -> list[Kind | None]:
        name = get_primitive_name(equation)
        kinds = [x for x in operands if x is not None]
        if kinds and name in CALLS:
            return run(list_nested_jaxprs(equation)[0], operands)
        if not kinds or name in COPIES:
            return [operands[0] if kinds else None] * len(equation.outvars)
        kind = Kind.SUM if name == "sub" and operands[0] else ACCUMULATIONS.get(name)
        is_accumulation = kind is not None and kinds in ([Kind.SHARED], [kind])
        return [kind if is_accumulation else Kind.WHOLE] * len(equation.outvars)

    def run(body: Jaxpr, arguments: list[Kind | None]) -> list[Kind | None]:
        return interpret(body, arguments, apply, lambda *_: None)

    constants, _ = count_scan_operands(scan.params)
    arguments: list[Kind | None] = [None] * len(scan.invars)
    arguments[constants + index] = Kind.SHARED
    results = run(list_nested_jaxprs(scan)[0], arguments)
    kind = results.pop(index)
    return kind if kind in REDUCED and not any(results) else None
