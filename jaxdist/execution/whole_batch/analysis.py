"""Finds what the parts of a batch need of each other, by comparing a loss's traces for the whole and a part.

An array whose shape differs between the two has examples, and an equation that takes examples and returns
none is a reduction. Its result stays a `Kind.SUM` through linear operations. Any other operation needs its
`Total`, and what that operation computes is `Feedback` if it goes back into the examples. An equation that
may combine rows in another way is a `Doubt`, unless it has been chosen to run on the whole batch.
"""

import math
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import jax.numpy as jnp

from jaxdist.execution.whole_batch.choices import Choices
from jaxdist.execution.whole_batch.edges import (
    Edge,
    Shapes,
    compare_constants,
    compare_shapes,
    infer_part_shape,
)
from jaxdist.execution.whole_batch.events import Mixing, Total, is_inside
from jaxdist.execution.whole_batch.layouts import MIXED, Layout, Order, merge_layouts
from jaxdist.execution.whole_batch.operations import Operations
from jaxdist.execution.whole_batch.steps import (
    Scope,
    Step,
    find_accumulation,
    is_numpy_call,
    is_transparent,
)
from jaxdist.execution.whole_batch.values import (
    REDUCED,
    Kind,
    Value,
    combine,
    find_common_ratio,
    find_extreme,
)
from jaxdist.jaxprs import Atom, Jaxpr, JaxprEqn, Literal, Var
from jaxdist.jaxprs.bodies import can_replace_bodies
from jaxdist.jaxprs.pairing import pair_equations
from jaxdist.jaxprs.table import CALLS, count_scan_operands
from jaxdist.jaxprs.taps import RESULTS
from jaxdist.jaxprs.traversal import index_readers, list_nested_jaxprs


class Analysis:
    """Visits the trace of a whole batch with all its bodies, and records its events.

    Args:
      parts: how many times as many examples it has as the other trace.
      choices: what runs on the whole batch.
      is_larger: whether its sums and constants are those that are wanted. If not, it only shows which arrays
        have examples, and the batch is that of the other trace.
    """

    def __init__(self, parts: int, choices: Choices, *, is_larger: bool) -> None:
        self.operations = Operations(parts, choices, is_larger=is_larger)
        self.exchanges = self.operations.exchanges
        self.events = self.exchanges.events
        self._is_larger = is_larger

    def visit(
        self, whole: Jaxpr, part: Jaxpr | None, arguments: Sequence[Value], scope: Scope
    ) -> list[Edge]:
        """The results of a jaxpr."""
        values: dict[Var, Value] = {}
        for i, (variable, x) in enumerate(zip(whole.invars, arguments, strict=True)):
            values[variable] = x._replace(origin=x.origin or (*scope.whole, "argument", i))
        part_shapes: dict[Any, tuple[int, ...] | None] = {}
        if part is not None and scope.has_shapes and len(part.invars) == len(whole.invars):
            for variable, other in zip(whole.invars, part.invars, strict=True):
                part_shapes[variable] = compare_shapes(variable, other).part
        constants = dict(zip(whole.constvars, whole.consts, strict=True))
        part_constants = dict(zip(part.constvars, part.consts, strict=True)) if part else {}
        find_readers = cache(partial(index_readers, whole))

        def read(atom: Atom, other: Atom | None) -> Value:
            if not isinstance(atom, Literal) and atom in values:
                return values[atom]
            constant = atom.val if isinstance(atom, Literal) else constants[atom]
            if other is None:
                return compare_constants(constant, constant)
            if isinstance(other, Literal) or other in part_constants:
                own = other.val if isinstance(other, Literal) else part_constants[other]
                value = compare_constants(constant, own)
            else:
                value = Value(ratio=None, is_constant=True)
            return value if self._is_larger else value._replace(ratio=1.0)

        def make_edges(
            atoms: Sequence[Atom], others: Any, index: int, part_index: int | None
        ) -> list[Edge]:
            edges = []
            for i, (atom, other) in enumerate(
                zip(atoms, others or [None] * len(atoms), strict=True)
            ):
                tap = None
                if part_index is not None and scope.part is not None:
                    tap = (*scope.part, part_index, i)
                shapes = compare_shapes(atom, other)
                if part_index is None or not scope.has_shapes:
                    is_number = isinstance(atom, Literal) or shapes.whole == ()
                    shapes = shapes._replace(
                        part=shapes.whole if is_number else part_shapes.get(atom)
                    )
                value = _refine(read(atom, other), atom, shapes, scope.parts)
                dtype = getattr(atom.aval, "dtype", jnp.int32)
                edges.append(Edge(value, shapes, dtype, (*scope.whole, index, i), tap))
            return edges

        for index, (equation, partner) in enumerate(pair_equations(whole, part)):
            other, position = partner or (None, None)
            edges = make_edges(equation.invars, other and other.invars, index, position)
            if other is not None and position is not None and scope.has_shapes:
                results = [*map(compare_shapes, equation.outvars, other.outvars, strict=True)]
            else:
                shape = infer_part_shape(equation, edges[0].shapes, scope.parts) if edges else None
                results = [compare_shapes(x, None)._replace(part=shape) for x in equation.outvars]

            list_readers = partial(_list_readers, find_readers, equation)
            step = Step(
                equation, partner, edges, results, (*scope.whole, index), scope, list_readers
            )
            values.update(zip(equation.outvars, self._apply(step), strict=True))
            part_shapes.update(zip(equation.outvars, (x.part for x in results), strict=True))

        others = part and part.outvars
        return make_edges(whole.outvars, others, RESULTS, part and RESULTS)

    def _apply(self, step: Step) -> list[Value]:
        operations = self.operations
        is_open = _is_open(step)
        if operations.needs_whole_batch(step, is_open=is_open):
            return operations.apply_to_whole_batch(step)
        if not is_open:
            step = operations.feed_gathered(step)

        if step.has_stand_in or (step.name == "scan" and _is_opaque_scan(step)):
            return operations.apply_to_examples(step)
        if step.name == "scan":
            return self._scan(step)
        if step.name == "cond":
            return self._branch(step)
        if step.name in CALLS or step.name == "shard_map":
            return self._call(step)
        return operations.apply(step)

    def _visit_body(
        self, step: Step, number: int, arguments: Sequence[Value], **changes: Any
    ) -> list[Edge]:
        scope = step.scope
        other, position = step.partner or (None, None)
        whole = list_nested_jaxprs(step.equation)[number]
        parts = list_nested_jaxprs(other) if other else []
        part = parts[number] if len(parts) == len(list_nested_jaxprs(step.equation)) else None
        path = None
        is_stacked = scope.is_fused and step.name in ("scan", "shard_map")
        if scope.part is not None and position is not None and part is not None and not is_stacked:
            path = (*scope.part, position, number)
        scope = scope._replace(whole=(*step.place, number), part=path, has_shapes=step.is_paired)
        scope = scope._replace(**changes)

        if scope.part is None or scope.is_fused or step.name == "shard_map":
            scope = scope._replace(is_closed=True, owner=step.site)
        if step.name == "jit" and scope.caller is None and is_numpy_call(step.equation):
            scope = scope._replace(owner=step.site, caller=step.equation)
        return self.visit(whole, part, arguments, scope)

    def _call(self, step: Step) -> list[Value]:
        if is_transparent(step.equation) and (step.has_examples or step.name != "custom_jvp_call"):
            return [x.value for x in self._visit_body(step, 0, [x.value for x in step.edges])]
        arguments = self.operations.close_operands(step)
        if step.scope.is_fused or not step.has_examples:
            return [x.value for x in self._visit_body(step, 0, arguments, part=None)]

        edges = self._visit_body(step, 0, arguments, is_fused=True)
        totals = self.events.select(Total, self.exchanges.trained_totals)
        fused = sum(bit for bit, x in totals.items() if is_inside(x, (*step.place, 0)))
        return [self._leave_fused(step, edges, i, fused) for i in range(len(edges))]

    def _leave_fused(self, step: Step, edges: Sequence[Edge], index: int, fused: int) -> Value:
        """A result with a custom derivative, which can be scaled if it is affine in one total of its own."""
        value = edges[index].value
        totals = [*self.events.select(Total, value.events & fused).values()]
        if not totals or not value.is_trained:
            return value
        readers = [x for x in edges if x.value.events & value.events & fused and x.value.is_trained]
        is_single = len(totals) == len(readers) == 1 and edges[index].shapes.whole == ()
        if not (is_single and totals[0].is_number and value.is_affine):
            return self._mix(step, value)
        self.events.add(totals[0]._replace(fused_result=index))
        return value

    def _mix(self, step: Step, value: Value) -> Value:
        """A result of an equation with bodies that turns out to combine examples."""
        bit = self.exchanges.doubt(step, Mixing.CERTAIN)
        mixed = combine(Kind.EXAMPLES, [value, Value(events=bit, rearranged_by=bit)])
        return mixed._replace(layout=MIXED)

    def _join(self, edges: Sequence[Edge], step: Step, *, is_whole: bool = False) -> Value:
        """A value that is one of several: those of the branches, or of a carry before and after a body."""
        values = [edge.value for edge in edges]
        if any(x.is_last for x in values):
            return combine(Kind.WHOLE, [self.exchanges.gather(edge, step) for edge in edges])
        if any(x.kind is Kind.EXAMPLES for x in values):
            return self._join_rows(edges, step)

        ratio = find_common_ratio(values)
        if all(x.kind is Kind.SHARED for x in values) and not is_whole:
            is_zero = all(x.is_zero for x in values)
            return combine(Kind.SHARED, values, ratio=ratio)._replace(is_zero=is_zero)
        kind = Kind.SUM if ratio is not None else find_extreme("copy", values)
        if kind is not None and not is_whole:
            return combine(kind, values, ratio=ratio)
        totals = [self.exchanges.take_total(edge, step) for edge in edges]
        has_examples = any(x.kind is Kind.EXAMPLES for x in totals)
        return combine(Kind.EXAMPLES if has_examples else Kind.WHOLE, totals)

    def _join_rows(self, edges: Sequence[Edge], step: Step) -> Value:
        values = [edge.value for edge in edges]
        layout = merge_layouts(x.layout for x in values)
        is_conflict = layout == MIXED and all(x.layout != MIXED for x in values)
        if any(edge.shapes.grows for edge in edges):
            is_own = any(x.rearranged_by for x in values)
            meet = partial(self.operations.meet_examples, step=step, layout=layout, is_own=is_own)
            values = [*map(meet, edges)]
        joined = combine(Kind.EXAMPLES, values)._replace(
            layout=merge_layouts(x.layout for x in values)
        )
        return self._mix(step, joined) if is_conflict else joined

    def _branch(self, step: Step) -> list[Value]:
        choice, *edges = step.edges
        exchanges = self.exchanges
        is_shared = choice.value.kind is Kind.SHARED and choice.value.has_ratio(1)
        changes: dict[str, Any] = {"is_keyed": step.scope.is_keyed or choice.value.is_keyed}
        if not can_replace_bodies(step.equation):
            changes["part"] = None
        arguments = [edge.value for edge in edges]
        chosen = fed = exchanges.take_total(choice, step)
        if not is_shared:
            fed = exchanges.feed(choice, step)
            arguments = [exchanges.take_total(edge, step) for edge in edges]
            arguments = [_depend(x, fed) if x.kind is Kind.EXAMPLES else x for x in arguments]

        count = len(list_nested_jaxprs(step.equation))
        branches = [self._visit_body(step, i, arguments, **changes) for i in range(count)]
        results = []
        for alternatives in zip(*branches, strict=True):
            value = self._join(alternatives, step, is_whole=not is_shared)
            if chosen.kind is Kind.EXAMPLES:
                value = value._replace(kind=Kind.EXAMPLES, is_gathered=False, is_last=False)
            other = fed if value.kind is Kind.EXAMPLES else chosen
            other = other._replace(is_affine=not other.events & exchanges.trained_totals)
            results.append(_depend(value, other))
        return results

    def _scan(self, step: Step) -> list[Value]:
        constants, carried = count_scan_operands(step.equation.params)
        first_row = constants + carried
        starts = step.edges[constants:first_row]
        is_over_examples = step.scans_examples
        misaligned_by = self._find_misaligned_chunks(step)

        changes: dict[str, Any] = {}
        arguments = [edge.value for edge in step.edges]
        layout = merge_layouts(x.layout for x in arguments[first_row:])
        if is_over_examples or misaligned_by:
            changes = {"part": None, "is_chunk": step.scope.is_chunk or is_over_examples}
            changes["misaligned_by"] = misaligned_by
            for i, edge in enumerate(step.edges):
                if not constants <= i < first_row:
                    arguments[i] = self._enter_chunk(step, edge, layout, is_row=i >= first_row)

        while True:
            self.events.forget((*step.place, 0))
            ends = self._visit_body(step, 0, arguments, **changes)
            previous = arguments[constants:first_row]
            carry = []
            for start, old, end in zip(starts, previous, ends, strict=False):
                edges = [start, end]
                if old.kind is Kind.EXAMPLES or old.is_last:  # What is known only ever shrinks.
                    edges.append(start._replace(value=old))
                value = self._join(edges, step, is_whole=old.kind is Kind.WHOLE)
                if value.kind is Kind.SHARED and (is_over_examples or old.ratio is None):
                    is_counter = self._is_larger and not value.is_keyed
                    value = value._replace(ratio=None if is_counter else 1.0, is_zero=False)
                carry.append(value)
            if carry == previous:
                break
            arguments[constants:first_row] = carry

        results = [*carry, *(edge.value for edge in ends[carried:])]
        if misaligned_by:
            return self._add_up_misaligned_chunks(step, results, layout, misaligned_by)
        return self._add_up_chunks(step, results, layout) if is_over_examples else results

    def _find_misaligned_chunks(self, step: Step) -> int:
        """If a scan takes a fixed number of chunks of the examples, the reshapes that have made them."""
        rows = step.edges[sum(count_scan_operands(step.equation.params)) :]
        rearranged_by = combine(Kind.EXAMPLES, [x.value for x in rows]).rearranged_by
        return rearranged_by & self.events.get_doubts(Mixing.MISALIGNED)

    def _enter_chunk(self, step: Step, edge: Edge, layout: Layout | None, *, is_row: bool) -> Value:
        """An operand of a scan over chunks of the examples, as its body gets it."""
        if is_row and layout is None and edge.value.kind is Kind.SHARED:
            return edge.value  # These may be the indices of the chunks.
        is_own = layout is not None and not layout.is_known
        value = self.operations.meet_examples(edge, step, layout if is_row else None, is_own=is_own)
        if not is_row or value.kind is not Kind.EXAMPLES:
            return value
        if not step.scans_examples:
            rearranged_by = value.rearranged_by & ~self.events.get_doubts(Mixing.MISALIGNED)
            return value._replace(layout=Layout(piece=step.place), rearranged_by=rearranged_by)
        return value if edge.shapes.count_longer_axes() > 1 else value._replace(layout=None)

    def _add_up_chunks(
        self, step: Step, results: list[Value], layout: Layout | None
    ) -> list[Value]:
        """The results of a scan over the examples, whose carry may only accumulate."""
        constants, carried = count_scan_operands(step.equation.params)
        is_mixed = layout == MIXED
        for i, start in enumerate(step.edges[constants : constants + carried]):
            if results[i].kind is not Kind.EXAMPLES:
                continue
            kind = find_accumulation(step.equation, i)
            is_mixed |= kind is None
            if kind is not None:
                total = self.operations.accumulate(kind, results[i], start, step)
                results[i] = total._replace(degree=total.degree + (kind is Kind.SUM))
        if is_mixed:
            return [self._mix(step, x) for x in results]

        for i in range(carried, len(results)):
            if results[i].kind is Kind.EXAMPLES:
                own = results[i].layout or Layout()
                rows = own._replace(piece=None) if layout is None else layout
                results[i] = results[i]._replace(layout=rows)
        return results

    def _add_up_misaligned_chunks(
        self, step: Step, results: list[Value], layout: Layout | None, misaligned_by: int
    ) -> list[Value]:
        """A part has other rows in each chunk, which does not matter if all chunks are treated alike."""
        constants, carried = count_scan_operands(step.equation.params)
        rows = [x.value for x in step.edges[constants + carried :]]
        is_alike = layout != MIXED and all(x.kind is Kind.EXAMPLES or x.is_keyed for x in rows)
        for i, x in enumerate(results[:carried]):
            is_key = x.kind is Kind.SHARED and x.is_keyed
            is_alike &= is_key or (
                x.kind in REDUCED and find_accumulation(step.equation, i) is x.kind
            )

        bit = self.exchanges.doubt(step, Mixing.NEEDS_ORDER, misaligned_by)
        for i, x in enumerate(results):
            if not is_alike or (i >= carried and x.kind in REDUCED):
                results[i] = x._replace(events=x.events | bit, rearranged_by=bit * is_alike)
            elif x.kind is Kind.EXAMPLES:
                results[i] = x._replace(
                    layout=layout, rearranged_by=x.rearranged_by | misaligned_by
                )
        return results


def _list_readers(find_readers: Any, equation: JaxprEqn) -> list[JaxprEqn]:
    return find_readers()[equation.invars[0]]


def _refine(value: Value, atom: Atom, shapes: Shapes, parts: int) -> Value:
    """A value with what its shapes show where it is used."""
    if isinstance(atom, Literal) and not value.has_ratio(1):
        value = value._replace(degree=round(math.log(abs(value.ratio or parts), parts)))
    if value.may_number and shapes.grows:
        value = value._replace(ratio=None)
    layout = value.layout
    is_loose = layout is not None and layout.order is Order.LOOSE and layout.piece is None
    if (
        layout is not None and is_loose and shapes.find_axis(parts) is not None
    ):  # The chunks are joined.
        rearranged_by = value.rearranged_by * layout.is_sorted
        value = value._replace(
            layout=layout._replace(order=Order.KEPT), rearranged_by=rearranged_by
        )
    return value


def _depend(value: Value, other: Value) -> Value:
    """A value that also depends on another one."""
    combined = combine(value.kind, [value, other], ratio=value.ratio)
    return combined._replace(layout=value.layout, rearranged_by=value.rearranged_by)


def _is_open(step: Step) -> bool:
    """Whether the equations in the bodies of an equation can each run on the whole batch or in a part."""
    if not step.is_paired or step.has_stand_in or step.name in ("shard_map", "custom_jvp_call"):
        return False
    if step.name == "scan":
        layouts = [x.value.layout for x in step.edges if x.value.layout is not None]
        return not step.scans_examples and all(x.repeats.denominator == 1 for x in layouts)
    return (step.name == "cond" or step.name in CALLS) and is_transparent(step.equation)


def _is_opaque_scan(step: Step) -> bool:
    """Whether a scan is longer for more examples, without taking them in turn, as one over tiles of words."""
    constants, carried = count_scan_operands(step.equation.params)
    carries_rows = any(x.grows for x in step.results[:carried])
    is_sorted = any(x.value.layout and x.value.layout.is_sorted for x in step.edges[:constants])
    return step.scans_examples and (carries_rows or is_sorted)
