"""Finds the sums over the examples in a loss, by comparing its traces for a whole batch and for a part.

An array whose shape differs between the two has examples, and an equation that takes examples and returns
none is a reduction. Its result stays a `Kind.SUM` through linear operations. Any other operation needs its
`Total`, and what that operation computes is `Feedback` if it goes back into the examples.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp

from jaxdist.execution.whole_batch.edges import (
    Edge,
    compare_constants,
    compare_shapes,
    is_row_wise,
)
from jaxdist.execution.whole_batch.events import Doubt, Events, Feedback, Total, is_inside
from jaxdist.execution.whole_batch.steps import (
    Scope,
    Step,
    find_accumulation,
    is_transparent,
    numbers_examples,
    ranks_examples,
    sums_one_term,
)
from jaxdist.execution.whole_batch.values import (
    COMPARISONS,
    COPIES,
    REDUCED,
    REDUCTIONS,
    Kind,
    Value,
    combine,
    find_common_ratio,
    find_degree,
    find_extreme,
    find_ratio,
    is_inexact,
)
from jaxdist.jaxprs import Atom, Jaxpr, Literal, Var
from jaxdist.jaxprs.bodies import can_replace_bodies
from jaxdist.jaxprs.pairing import pair_equations
from jaxdist.jaxprs.table import CALLS, KERNELS, count_scan_operands
from jaxdist.jaxprs.taps import RESULTS
from jaxdist.jaxprs.traversal import list_nested_jaxprs

LAYERS = ("dot_general", "conv_general_dilated", "ragged_dot", *KERNELS)


def _is_count(edge: Edge) -> bool:
    return edge.value.kind is not Kind.SHARED and jnp.issubdtype(edge.dtype, jnp.integer)


class Analysis:
    """Visits the trace of a whole batch, and records its events.

    Args:
      parts: how many times as many examples it has as the other trace.
      is_larger: whether its sums and constants are those that are wanted. If not, it only shows which arrays
        have examples, and the batch is that of the other trace.

    Attributes:
      events: what it has found.
      single_terms: a bit for each reduction that has only one term in a part.
    """

    def __init__(self, parts: int, *, is_larger: bool) -> None:
        self.events = Events()
        self.single_terms = 0
        self._parts = parts
        self._sum_ratio = float(parts if is_larger else 1)
        self._is_larger = is_larger
        self._trained_totals = 0
        self._feedback_of_model = 0

    def visit(
        self,
        whole: Jaxpr,
        part: Jaxpr | None,
        arguments: Sequence[Value],
        scope: Scope,
    ) -> list[Edge]:
        """The results of a jaxpr."""
        values: dict[Var, Value] = dict(zip(whole.invars, arguments, strict=True))
        constants = dict(zip(whole.constvars, whole.consts, strict=True))
        part_constants = dict(zip(part.constvars, part.consts, strict=True)) if part else {}

        def read(atom: Atom, other: Atom | None) -> Value:
            if not isinstance(atom, Literal) and atom in values:
                return values[atom]
            constant = atom.val if isinstance(atom, Literal) else constants[atom]
            if other is None or not self._is_larger:
                return compare_constants(constant, constant)
            if isinstance(other, Literal):
                return compare_constants(constant, other.val)
            if other in part_constants:
                return compare_constants(constant, part_constants[other])
            return Value(ratio=None, is_constant=True)

        def make_edges(
            atoms: Sequence[Atom], others: Any, index: int, part_index: int | None
        ) -> list[Edge]:
            edges = []
            for i, (atom, other) in enumerate(
                zip(atoms, others or [None] * len(atoms), strict=True)
            ):
                is_paired = part_index is not None and scope.has_shapes
                tap = None
                if part_index is not None and scope.part is not None:
                    tap = (*scope.part, part_index, i)
                shapes = compare_shapes(atom, other if is_paired else None)
                dtype = getattr(atom.aval, "dtype", jnp.int32)
                value = read(atom, other)
                if isinstance(atom, Literal) and not value.has_ratio(1):
                    value = value._replace(degree=-1 if value.ratio and value.ratio < 1 else 1)
                if value.may_number and shapes.grows:
                    value = value._replace(ratio=None)
                edges.append(Edge(value, shapes, dtype, (*scope.whole, index, i), tap))
            return edges

        for index, (equation, partner) in enumerate(pair_equations(whole, part)):
            other, position = partner or (None, None)
            edges = make_edges(equation.invars, other and other.invars, index, position)
            outvars: Any = [None] * len(equation.outvars)
            if other is not None and position is not None and scope.has_shapes:
                outvars = other.outvars
            results = [*map(compare_shapes, equation.outvars, outvars, strict=False)]
            step = Step(equation, partner, edges, results, (*scope.whole, index), scope)
            values.update(zip(equation.outvars, self._apply(step), strict=True))

        others = part and part.outvars
        return make_edges(whole.outvars, others, RESULTS, part and RESULTS)

    def take_total(self, edge: Edge) -> Value:
        """The value of an operand for an operation that is not linear in it."""
        value = edge.value
        if value.kind not in REDUCED:
            return value
        if edge.part is None:
            return self._give_up(edge)
        bit = self.events.add(Total(value, edge.whole, edge.part, edge.shapes.whole == ()))
        if value.is_trained:
            self._trained_totals |= bit
        is_affine = value.kind is Kind.SUM or not value.is_trained
        return value._replace(kind=Kind.WHOLE, ratio=None, is_affine=is_affine, events=bit)

    def _give_up(self, edge: Edge) -> Value:
        doubt = self.events.add(Doubt(edge.whole, is_unsolved=True))
        return combine(Kind.EXAMPLES, [edge.value, Value(events=doubt)])

    def _feed(self, edge: Edge, scope: Scope, *, is_start: bool = False) -> Value:
        """The value of an operand that the parts get from the whole batch."""
        source = self.take_total(edge)
        if source.kind is Kind.EXAMPLES:
            return source
        if edge.part is None or scope.is_fused:
            return self._give_up(edge)
        has_rows = edge.shapes.grows and not source.events
        bit = self.events.add(Feedback(source, edge.whole, edge.part, has_rows, is_start))
        if source.reads_weights and source.kind is Kind.WHOLE:
            self._feedback_of_model |= bit
        fed = combine(Kind.SHARED, [source], ratio=1.0)
        return fed._replace(is_constant=False, may_number=False, events=bit, reductions=0)

    def _meet_examples(self, edge: Edge, step: Step) -> Value:
        """The value of an operand in an operation on examples."""
        value = edge.value
        if value.kind is Kind.EXAMPLES or (value.kind is Kind.SHARED and value.has_ratio(1)):
            return value
        if value.kind is not Kind.SHARED:
            # Integers that meet reordered examples are sizes or offsets within the part, as those of experts.
            events = combine(Kind.EXAMPLES, [x.value for x in step.edges if x is not edge]).events
            if jnp.issubdtype(edge.dtype, jnp.integer) and self.events.select(Doubt, events):
                return Value(Kind.EXAMPLES, is_position=True, reads_weights=value.reads_weights)
            return self._feed(edge, step.scope)

        # A constant that depends on the size of the batch may be an index or a position within the part.
        is_compared = step.name in COMPARISONS
        if is_compared and edge.shapes.grows:
            is_position = step.has_examples
        else:
            is_position = not (jnp.issubdtype(edge.dtype, jnp.inexact) or edge.dtype == jnp.bool_)
        if is_position or edge.shapes.growth not in (1, self._parts):
            return value._replace(events=value.events | self.events.add(Doubt(step.place)))
        return self._feed(edge, step.scope)

    def _apply(self, step: Step) -> list[Value]:
        name = step.name
        if name == "scan":
            return self._scan(step)
        if name == "cond":
            return self._branch(step)
        if name in CALLS or name == "shard_map":
            return self._call(step)

        grows = step.grows
        is_constant = all(edge.value.is_constant for edge in step.edges)
        if step.has_examples or (grows and not is_constant and name not in COPIES):
            value = self._apply_to_examples(step)
        else:
            value = self._apply_without_examples(step)

        sums_rows = value.kind is Kind.SUM and step.has_examples
        degree = find_degree(step.equation, [edge.value for edge in step.edges]) + sums_rows
        if value.is_constant and value.ratio:
            degree = round(math.log(abs(value.ratio), self._parts))
        value = value._replace(degree=1 if name == "iota" and value.ratio is None else degree)

        results = []
        for variable in step.equation.outvars:
            dtype = getattr(variable.aval, "dtype", jnp.int32)
            is_real = jnp.issubdtype(dtype, jnp.inexact)
            result = value._replace(
                is_trained=value.is_trained and is_real and name != "stop_gradient"
            )
            if is_real and value.kind is Kind.SUM:
                # A TPU rounds the factors of a product.
                is_product = name == "dot_general" and not step.has_examples
                rounding = float(jnp.finfo(jnp.bfloat16 if is_product else dtype).eps)
                result = result._replace(rounding=max(value.rounding, rounding))
            results.append(result)
        return results

    def _apply_without_examples(self, step: Step) -> Value:
        operands = [edge.value for edge in step.edges]
        grows = step.grows
        ratio = find_ratio(step.equation, operands)
        if all(x.kind is Kind.SHARED for x in operands):
            shrinks = not grows and any(edge.shapes.grows for edge in step.edges)
            if shrinks and REDUCTIONS.get(step.name) is Kind.SUM and self._is_larger:
                is_count = ratio is not None and step.name == "reduce_sum"
                ratio = self._sum_ratio * (ratio or 0) if is_count else None
            elif grows and self._is_larger and numbers_examples(step):
                ratio = None
            is_zero = step.name in COPIES and operands[0].is_zero
            value = combine(Kind.SHARED, operands, ratio=ratio)._replace(is_zero=is_zero)
            is_unseen = step.name == "iota" and self._is_larger and not step.is_paired
            return value._replace(may_number=True) if is_unseen else value

        kind = Kind.SUM if ratio is not None else find_extreme(step.name, operands)
        if kind is not None and not grows:
            return combine(kind, operands, ratio=ratio)

        totals = [self.take_total(edge) for edge in step.edges]
        if any(x.kind is Kind.EXAMPLES for x in totals):
            return combine(Kind.EXAMPLES, totals)
        value = combine(Kind.WHOLE, totals)
        return value._replace(is_affine=value.is_affine and self._is_affine(step, totals))

    def _is_affine(self, step: Step, operands: Sequence[Value]) -> bool:
        terms = [
            Value(Kind.SUM if x.events & self._trained_totals else Kind.SHARED) for x in operands
        ]
        has_term = any(x.kind is Kind.SUM for x in terms)
        return not has_term or (
            find_ratio(step.equation, terms) is not None and is_inexact(step.equation)
        )

    def _apply_to_examples(self, step: Step) -> Value:
        name = step.name
        edges = step.edges
        grows = step.grows
        has_rows = any(x.shapes.grows and x.value.kind is Kind.EXAMPLES for x in edges)
        if step.is_paired and not (grows or has_rows or step.scope.is_chunk):
            # Something unknown has reduced the examples, so the part goes on with its own numbers.
            return combine(Kind.EXAMPLES, [edge.value for edge in edges])

        is_number = all(shapes.whole == () for shapes in step.results)
        reduces = (has_rows and not grows) if step.is_paired else is_number
        kind = REDUCTIONS.get(name) if reduces else None
        start = edges[0] if kind is not None and name.startswith("scatter") else None
        operands = [self._meet_examples(edge, step) for edge in edges if edge is not start]
        if name.startswith(LAYERS):
            self._mark_statistics(edges, operands)
        self._mark_offsets(operands)

        doubt = self._find_doubt(step, is_reduction=kind is not None)
        terms = combine(Kind.EXAMPLES, [*operands, Value(is_constant=True, events=doubt)])
        terms = terms._replace(is_constant=False)
        if not step.has_examples and any(map(_is_count, edges)):
            terms = terms._replace(is_position=True)
        if kind is None:
            return terms
        value = self._accumulate(kind, terms, start, step)
        if sums_one_term(step):
            self.single_terms |= value.reductions
        return value

    def _find_doubt(self, step: Step, *, is_reduction: bool) -> int:
        growth = max((shapes.growth for shapes in step.results), default=1)
        if step.is_paired and ranks_examples(step):
            return self.events.add(Doubt(step.place, is_certain=True))
        if growth >= self._parts**2:
            return self.events.add(Doubt(step.place, has_pairs=True))
        if not step.results or (is_reduction and step.is_paired):
            return 0
        if step.is_paired and growth not in (1, self._parts):
            return self.events.add(Doubt(step.place))

        with_rows = [(i, x) for i, x in enumerate(step.edges) if x.value.kind is Kind.EXAMPLES]
        if step.is_paired and growth == 1 and any(x.shapes.grows for _, x in with_rows):
            return self.events.add(Doubt(step.place))
        if all(is_row_wise(step.equation, i, x.shapes, step.results[0]) for i, x in with_rows):
            return 0
        return self.events.add(Doubt(step.place, sorts=step.name == "sort"))

    def _mark_offsets(self, operands: Sequence[Value]) -> None:
        """A part sorts only its own examples, so the positions among them need its own counts."""
        positions = combine(Kind.EXAMPLES, [x for x in operands if x.is_position]).events
        others = combine(Kind.EXAMPLES, [x for x in operands if not x.is_position]).events
        if positions and any(x.sorts for x in self.events.select(Doubt, others).values()):
            self.events.offsets |= sum(self.events.select(Feedback, positions))

    def _mark_statistics(self, edges: Sequence[Edge], operands: Sequence[Value]) -> None:
        """What the weights have computed from all examples is a batch statistic if a layer follows."""
        if any(x.value.kind is Kind.SHARED and x.value.reads_weights for x in edges):
            self.events.statistics |= (
                combine(Kind.EXAMPLES, operands).events & self._feedback_of_model
            )

    def _accumulate(self, kind: Kind, terms: Value, start: Edge | None, step: Step) -> Value:
        """A reduction of terms with examples, which may be added to a start."""
        operands = [terms]
        if start is not None:
            is_shared = start.value.kind is Kind.SHARED and start.value.has_ratio(1)
            if start.value.kind is Kind.EXAMPLES:
                return combine(Kind.EXAMPLES, [terms, self._give_up(start)])
            if (kind is Kind.SUM and start.value.has_ratio(self._sum_ratio)) or (
                kind is not Kind.SUM and (is_shared or start.value.kind is kind)
            ):
                operands.append(start.value)
            else:
                operands.append(self._feed(start, step.scope, is_start=kind is Kind.SUM))
        value = combine(kind, operands, ratio=self._sum_ratio)
        if step.name == "scan" and start is not None and jnp.issubdtype(start.dtype, jnp.inexact):
            value = value._replace(
                rounding=float(jnp.finfo(start.dtype).eps) * step.equation.params["length"]
            )
        return value._replace(reductions=self.events.make_bit(step.place))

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
        return self.visit(whole, part, arguments, scope._replace(**changes))

    def _close_operands(self, step: Step) -> list[Value]:
        """The operands of an equation whose bodies cannot get values of the whole batch."""
        if not step.has_examples:
            return [self.take_total(edge) for edge in step.edges]
        return [self._meet_examples(edge, step) for edge in step.edges]

    def _call(self, step: Step) -> list[Value]:
        if is_transparent(step.equation) and (step.has_examples or step.name != "custom_jvp_call"):
            return [x.value for x in self._visit_body(step, 0, [x.value for x in step.edges])]
        if step.scope.is_fused or not step.has_examples:
            return [
                x.value for x in self._visit_body(step, 0, self._close_operands(step), part=None)
            ]

        edges = self._visit_body(step, 0, self._close_operands(step), is_fused=True)
        totals = self.events.select(Total, self._trained_totals)
        fused = sum(bit for bit, x in totals.items() if is_inside(x, (*step.place, 0)))
        return [self._leave_fused(edges, i, fused) for i in range(len(edges))]

    def _leave_fused(self, edges: Sequence[Edge], index: int, fused: int) -> Value:
        """A result with a custom derivative, which can be scaled if it is affine in one total of its own."""
        value = edges[index].value
        totals = [*self.events.select(Total, value.events & fused).values()]
        if not totals or not value.is_trained:
            return value
        readers = [x for x in edges if x.value.events & value.events & fused and x.value.is_trained]
        is_single = len(totals) == len(readers) == 1 and edges[index].shapes.whole == ()
        if not (is_single and totals[0].is_number and value.is_affine):
            return self._give_up(edges[index])
        self.events.add(totals[0]._replace(fused_result=index))
        return value

    def _join(self, edges: Sequence[Edge], step: Step, *, is_whole: bool = False) -> Value:
        """A value that is one of several: those of the branches, or of a carry before and after a body."""
        values = [edge.value for edge in edges]
        if any(x.kind is Kind.EXAMPLES for x in values):
            if any(edge.shapes.grows for edge in edges):
                values = [self._meet_examples(edge, step) for edge in edges]
            return combine(Kind.EXAMPLES, values)

        ratio = find_common_ratio(values)
        if all(x.kind is Kind.SHARED for x in values) and not is_whole:
            is_zero = all(x.is_zero for x in values)
            return combine(Kind.SHARED, values, ratio=ratio)._replace(is_zero=is_zero)
        kind = Kind.SUM if ratio is not None else find_extreme("copy", values)
        if kind is not None and not is_whole:
            return combine(kind, values, ratio=ratio)
        totals = [self.take_total(edge) for edge in edges]
        has_examples = any(x.kind is Kind.EXAMPLES for x in totals)
        return combine(Kind.EXAMPLES if has_examples else Kind.WHOLE, totals)

    def _branch(self, step: Step) -> list[Value]:
        choice, *edges = step.edges
        is_shared = choice.value.kind is Kind.SHARED and choice.value.has_ratio(1)
        changes = {} if can_replace_bodies(step.equation) else {"part": None}
        arguments = [edge.value for edge in edges]
        chosen = fed = self.take_total(choice)
        if not is_shared:
            fed = self._feed(choice, step.scope)
            arguments = [self.take_total(edge) for edge in edges]
            arguments = [
                combine(x.kind, [x, fed]) if x.kind is Kind.EXAMPLES else x for x in arguments
            ]

        count = len(list_nested_jaxprs(step.equation))
        branches = [self._visit_body(step, i, arguments, **changes) for i in range(count)]
        results = []
        for alternatives in zip(*branches, strict=True):
            if chosen.kind is Kind.EXAMPLES:
                results.append(combine(Kind.EXAMPLES, [chosen, *(x.value for x in alternatives)]))
                continue
            value = self._join(alternatives, step, is_whole=not is_shared)
            other = fed if value.kind is Kind.EXAMPLES else chosen
            other = other._replace(is_affine=not other.events & self._trained_totals)
            results.append(combine(value.kind, [value, other], ratio=value.ratio))
        return results

    def _scan(self, step: Step) -> list[Value]:
        constants, carried = count_scan_operands(step.equation.params)
        starts = step.edges[constants : constants + carried]
        is_over_examples = step.scans_examples

        changes: dict[str, Any] = {}
        arguments = [edge.value for edge in step.edges]
        if is_over_examples:
            changes = {"part": None, "is_chunk": True}
            for i, edge in enumerate(step.edges):
                if not constants <= i < constants + carried:
                    arguments[i] = self._meet_examples(edge, step)

        while True:
            self.events.forget((*step.place, 0))
            ends = self._visit_body(step, 0, arguments, **changes)
            previous = arguments[constants : constants + carried]
            carry = []
            for start, old, end in zip(starts, previous, ends, strict=False):
                if old.kind is Kind.EXAMPLES:  # The kinds only ever grow, so that the loop ends.
                    end = end._replace(value=combine(old.kind, [old, end.value]))
                value = self._join([start, end], step, is_whole=old.kind is Kind.WHOLE)
                if value.kind is Kind.SHARED and (is_over_examples or old.ratio is None):
                    value = value._replace(ratio=None if self._is_larger else 1.0, is_zero=False)
                carry.append(value)
            if carry == previous:
                break
            arguments[constants : constants + carried] = carry

        results = [*carry, *(edge.value for edge in ends[carried:])]
        return self._add_up_chunks(step, starts, results) if is_over_examples else results

    def _add_up_chunks(self, step: Step, starts: list[Edge], results: list[Value]) -> list[Value]:
        """The results of a scan over the examples, whose carry may only accumulate."""
        doubt = Value()
        for i, start in enumerate(starts):
            if results[i].kind is not Kind.EXAMPLES or step.results[i].grows:
                continue
            kind = find_accumulation(step.equation, i)
            if kind is None:
                doubt = Value(events=self.events.add(Doubt(step.place)))
            else:
                total = self._accumulate(kind, results[i], start, step)
                results[i] = total._replace(degree=total.degree + (kind is Kind.SUM))
        return [x._replace(events=x.events | doubt.events) for x in results]
