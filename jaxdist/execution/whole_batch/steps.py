"""One equation of a loss with its partner in the trace of a part, and what it does with examples."""

import math
import os
from collections.abc import Callable
from typing import NamedTuple

from jaxdist.execution.loss.model_calls import is_own_derivative
from jaxdist.execution.whole_batch.edges import Edge, Shapes
from jaxdist.execution.whole_batch.values import (
    ACCUMULATIONS,
    COPIES,
    REDUCED,
    Kind,
)
from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.bodies import can_replace_bodies
from jaxdist.jaxprs.moved_axes import list_moved_axes
from jaxdist.jaxprs.pairing import Partner, is_stand_in
from jaxdist.jaxprs.questions import JAX_FOLDER
from jaxdist.jaxprs.table import CALLS, KERNELS, count_scan_operands, get_primitive_name, is_known
from jaxdist.jaxprs.taps import Tap
from jaxdist.jaxprs.traversal import interpret, list_nested_jaxprs, walk_equations

LAYERS = ("dot_general", "conv_general_dilated", "ragged_dot", *KERNELS)


class Scope(NamedTuple):
    """Where a body is.

    Attributes:
      parts: how many times as many examples the whole batch has as a part.
      whole: its path in the trace of the whole batch.
      part: that in the trace of a part; None if its operands cannot be tapped there.
      has_shapes: whether its partner has the shapes of a part.
      is_chunk: whether a scan over the examples gives it a few of them, whose shape never grows.
      is_fused: whether it has a custom derivative, which takes no feedback.
      is_closed: whether rows can be neither gathered nor fed inside of it.
      is_keyed: whether a random number decides if it runs.
      owner: the equation around it that runs on the whole batch if anything in the body has to.
      caller: the call of the function of `jax.numpy` that it belongs to, which alone knows the user's line.
      misaligned_by: if a scan gives it chunks that differ between the traces, the reshapes that make these.
    """

    parts: int
    whole: Tap = ()
    part: Tap | None = ()
    has_shapes: bool = True
    is_chunk: bool = False
    is_fused: bool = False
    is_closed: bool = False
    is_keyed: bool = False
    owner: Step | None = None
    caller: JaxprEqn | None = None
    misaligned_by: int = 0


class Step(NamedTuple):
    """An equation of the whole batch, with its partner, its operands and the shapes of its results.

    `list_readers()` returns the equations of its jaxpr that have the same first operand.
    """

    equation: JaxprEqn
    partner: Partner | None
    edges: list[Edge]
    results: list[Shapes]
    place: Tap
    scope: Scope
    list_readers: Callable[[], list[JaxprEqn]] = list

    @property
    def name(self) -> str:
        """The name of its primitive."""
        return get_primitive_name(self.equation)

    @property
    def parts(self) -> int:
        """That of its scope."""
        return self.scope.parts

    @property
    def site(self) -> Step:
        """The equation that runs on the whole batch if this one has to."""
        return self.scope.owner or self

    @property
    def is_paired(self) -> bool:
        """Whether the trace of a part has it too."""
        has_partner = self.partner is not None and self.partner.position is not None
        return has_partner and self.scope.has_shapes

    @property
    def has_shapes(self) -> bool:
        """Whether the shapes of its results for a part are known."""
        return all(x.part is not None for x in self.results)

    @property
    def has_stand_in(self) -> bool:
        """Whether a part is too small for it."""
        return self.partner is not None and is_stand_in(self.partner.equation)

    @property
    def has_examples(self) -> bool:
        """Whether an operand has examples."""
        return any(edge.value.kind is Kind.EXAMPLES for edge in self.edges)

    @property
    def grows(self) -> bool:
        """Whether a result has examples."""
        return any(shapes.grows for shapes in self.results)

    @property
    def is_layer(self) -> bool:
        """Whether it multiplies its other operands with weights, perhaps in a body or a kernel."""
        if not any(x.is_weight for x in self.edges):
            return False
        bodies = [x for body in list_nested_jaxprs(self.equation) for x in walk_equations(body)]
        return any(
            get_primitive_name(x).startswith(LAYERS) or not is_known(x)
            for x in (self.equation, *bodies)
        )

    @property
    def scans_examples(self) -> bool:
        """Whether it is a scan that is longer for more examples."""
        return self._differs_in("length")

    @property
    def groups_by_examples(self) -> bool:
        """Whether it is a convolution with a kernel for each example, as `jax.vmap` makes it."""
        return self._differs_in("feature_group_count")

    def _differs_in(self, name: str) -> bool:
        if self.partner is None or not self.is_paired:
            return False
        return self.partner.equation.params.get(name) != self.equation.params.get(name)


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


def is_numpy_call(equation: JaxprEqn) -> bool:
    """Whether an equation calls a function of `jax.numpy` or `jax.random`."""
    file = str(list_nested_jaxprs(equation)[0].debug_info.func_filename)
    return file.startswith(tuple(f"{JAX_FOLDER}_src{os.sep}{x}" for x in ("numpy", "random")))


def numbers_examples(step: Step) -> bool:
    """Whether an operation on arrays without examples gives each example another value."""
    if step.name == "iota":
        return step.equation.params["dimension"] in step.results[0].list_example_axes(step.parts)
    if not step.edges:
        return False
    with_rows = [(i, x) for i, x in enumerate(step.edges) if x.shapes.grows]
    operand, result = step.edges[0].shapes, step.results[0]
    if step.name == "tile":
        return any(operand.whole[i] > 1 for i in result.list_example_axes(step.parts))
    if step.name == "reshape":
        before, after = (math.prod(x.list_leading(step.parts)) for x in (operand, result))
        return before != after
    if step.name in COPIES:
        return not with_rows and step.name == "slice"
    for position, edge in with_rows:
        moved = list_moved_axes(step.equation, position)
        if moved is None or set(moved) & set(edge.shapes.list_example_axes(step.parts)):
            return True
    return not with_rows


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
