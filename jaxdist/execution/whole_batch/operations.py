"""Finds what is known of the results of one equation of a loss, without looking into its bodies."""

import math
from collections.abc import Sequence

import jax.numpy as jnp

from jaxdist.execution.whole_batch.choices import Choices
from jaxdist.execution.whole_batch.crossings import (
    MIXES,
    Passage,
    find_operand_layout,
    find_row_columns,
    follow_rows,
)
from jaxdist.execution.whole_batch.edges import Edge
from jaxdist.execution.whole_batch.events import Feedback, Mixing
from jaxdist.execution.whole_batch.exchanges import Exchanges
from jaxdist.execution.whole_batch.layouts import MIXED, PLAIN, Layout, Order
from jaxdist.execution.whole_batch.normalization import Normalizations, find_origin
from jaxdist.execution.whole_batch.steps import Step, numbers_examples, sums_one_term
from jaxdist.execution.whole_batch.values import (
    COPIES,
    REDUCTIONS,
    Kind,
    Value,
    combine,
    find_degree,
    find_extreme,
    find_ratio,
    is_inexact,
)
from jaxdist.jaxprs.table import DRAWS


def _is_count(edge: Edge) -> bool:
    return edge.value.kind is not Kind.SHARED and jnp.issubdtype(edge.dtype, jnp.integer)


def _draws_rows(step: Step) -> bool:
    is_draw = step.name in DRAWS or step.name == "random_split"
    return is_draw and step.edges[0].value.kind is Kind.SHARED and not step.edges[0].shapes.grows


class Operations:
    """The rules for single equations; the arguments are those of `Analysis`.

    Attributes:
      exchanges: records the events.
      normalizations: those that it has seen.
      single_terms: a bit for each reduction that has only one term in a part.
    """

    def __init__(self, parts: int, choices: Choices, *, is_larger: bool) -> None:
        self.exchanges = Exchanges(gathers_for_sums=choices.gathers_for_sums)
        self.normalizations = Normalizations()
        self.single_terms = 0
        self._events = self.exchanges.events
        self._choices = choices
        self._sum_ratio = float(parts if is_larger else 1)
        self._is_larger = is_larger

    def needs_whole_batch(self, step: Step, *, is_open: bool) -> bool:
        """Whether an equation is chosen for the whole batch, or its operands cannot go back into parts."""
        if step.place in self._choices.whole:
            return True
        gathered = [x for x in step.edges if x.value.is_gathered]
        if not gathered or is_open:
            return False
        if step.has_stand_in or any(x.value.is_last for x in gathered):
            return True
        if step.site.place in self._choices.staying:
            return False
        meets_weights = any(x.value.reads_weights for x in step.edges if not x.value.is_gathered)
        if not (step.has_examples or (step.grows and (meets_weights or step.is_layer))):
            return True
        return any(x.shapes.grows and x.shapes.find_axis(step.parts) is None for x in gathered)

    def apply_to_whole_batch(self, step: Step) -> list[Value]:
        """The results of an equation that gets the rows of all parts."""
        shapes = [*(x.shapes for x in step.edges), *step.results]
        has_rows = step.has_examples or any(x.grows or x.part is None for x in shapes)
        if not (has_rows or step.has_stand_in or step.place in self._choices.whole):
            return self.apply(step)

        exchanges = self.exchanges
        operands = [exchanges.gather(edge, step) for edge in step.edges]
        marks = 0
        if step.place in self._choices.whole:
            cause = step.scope._replace(
                caller=self._choices.causes.get(step.place, step.scope.caller)
            )
            marks = exchanges.doubt(step._replace(scope=cause), Mixing.SOLVED)
        if step.is_layer and any(x.shapes.grows for x in step.edges):
            marks |= exchanges.doubt(step, Mixing.UNSOLVED)

        value = combine(Kind.WHOLE, [*operands, Value(events=marks, is_gathered=True)])
        is_last = value.is_last or self._choices.whole.get(step.place, False)
        is_affine = not (value.is_trained or value.events & exchanges.trained_totals)
        value = value._replace(degree=0, is_affine=is_affine, is_last=is_last)
        return _limit_derivative([value] * len(step.results), step)

    def feed_gathered(self, step: Step) -> Step:
        """An equation that runs in the parts, with their share of what comes from the whole batch."""
        if not any(x.value.is_gathered for x in step.edges):
            return step
        layout = find_operand_layout(step)
        edges = [
            x._replace(value=self.exchanges.feed(x, step, layout)) if x.value.is_gathered else x
            for x in step.edges
        ]
        return step._replace(edges=edges)

    def close_operands(self, step: Step) -> list[Value]:
        """The operands of an equation whose bodies cannot get values of the whole batch."""
        if not step.has_examples:
            return [self.exchanges.take_total(edge, step) for edge in step.edges]
        layout = find_operand_layout(step)
        is_own = self._is_rearranged(step)
        return [self.meet_examples(edge, step, layout, is_own=is_own) for edge in step.edges]

    def meet_examples(
        self, edge: Edge, step: Step, layout: Layout | None, *, is_own: bool
    ) -> Value:
        """The value of an operand in an operation on examples.

        With `is_own` the part has rearranged its rows, so it needs its own sizes, offsets and masks.
        """
        value = edge.value
        if value.kind is Kind.EXAMPLES or (value.kind is Kind.SHARED and value.has_ratio(1)):
            return value
        is_integer = jnp.issubdtype(edge.dtype, jnp.integer)
        if is_own and value.kind is Kind.SHARED:
            if is_integer or edge.has_other_rows or layout == MIXED:
                return value._replace(ratio=1.0, may_number=False)
        elif is_own and is_integer and not value.is_gathered:
            own = Value(Kind.EXAMPLES, is_position=True, leaves=value.leaves)
            return own._replace(reads_weights=value.reads_weights)
        return self.exchanges.feed(edge, step, layout)

    def apply(self, step: Step) -> list[Value]:
        """The results of an equation without bodies."""
        is_constant = all(edge.value.is_constant for edge in step.edges)
        is_copy = step.name in COPIES or step.name == "tile"
        if step.has_examples or (step.grows and not is_constant and not is_copy):
            return self.apply_to_examples(step)
        value = self._apply_without_examples(step)
        return _limit_derivative([self._add_degree(value, step)] * len(step.results), step)

    def _add_degree(self, value: Value, step: Step) -> Value:
        sums_rows = value.kind is Kind.SUM and step.has_examples
        degree = find_degree(step.equation, [edge.value for edge in step.edges]) + sums_rows
        if value.is_constant and value.ratio:
            degree = round(math.log(abs(value.ratio), step.parts))
        return value._replace(degree=1 if step.name == "iota" and value.ratio is None else degree)

    def _apply_without_examples(self, step: Step) -> Value:
        operands = [edge.value for edge in step.edges]
        ratio = find_ratio(step.equation, operands)
        if all(x.kind is Kind.SHARED for x in operands):
            return self._apply_to_shared(step, ratio)

        kind = Kind.SUM if ratio is not None else find_extreme(step.name, operands)
        if kind is not None and not step.grows:
            value = combine(kind, operands, ratio=ratio)
            if REDUCTIONS.get(step.name) is kind and 0 in step.equation.params.get("axes", ()):
                # Only the total of a scan's chunks is the same if each part has other rows in them.
                return value._replace(events=value.events & ~operands[0].rearranged_by)
            return value

        totals = [self.exchanges.take_total(edge, step) for edge in step.edges]
        if any(x.kind is Kind.EXAMPLES for x in totals):
            return combine(Kind.EXAMPLES, totals)
        value = combine(Kind.WHOLE, totals)
        return value._replace(is_affine=value.is_affine and self._is_affine(step, totals))

    def _apply_to_shared(self, step: Step, ratio: float | None) -> Value:
        name = step.name
        operands = [edge.value for edge in step.edges]
        shrinks = not step.grows and any(edge.shapes.grows for edge in step.edges)
        if shrinks and REDUCTIONS.get(name) is Kind.SUM and self._is_larger:
            growth = max(edge.shapes.growth for edge in step.edges)
            ratio = growth * ratio if ratio is not None and name == "reduce_sum" else None
        elif step.grows and self._is_larger and numbers_examples(step):
            ratio = None

        is_zero = name in COPIES and operands[0].is_zero
        is_zero |= name == "lt" and bool(operands[0].row_columns) and operands[1].is_zero
        is_unseen = name == "iota" and self._is_larger and not step.is_paired
        value = combine(Kind.SHARED, operands, ratio=ratio)
        if step.scope.is_chunk and value.is_keyed and name.startswith("random_"):
            value = value._replace(ratio=1.0)  # Each part has its own key, whatever it folds in.
        return value._replace(
            is_zero=is_zero,
            may_number=value.may_number or is_unseen,
            row_columns=find_row_columns(step),
        )

    def _is_affine(self, step: Step, operands: Sequence[Value]) -> bool:
        trained = self.exchanges.trained_totals
        terms = [Value(Kind.SUM if x.events & trained else Kind.SHARED) for x in operands]
        has_term = any(x.kind is Kind.SUM for x in terms)
        return not has_term or (
            find_ratio(step.equation, terms) is not None and is_inexact(step.equation)
        )

    def apply_to_examples(self, step: Step) -> list[Value]:
        """The results of an equation that takes or makes rows."""
        edges = step.edges
        layout = find_operand_layout(step)
        kind = self._find_reduction(step, layout)
        passage, doubt = self._find_passage(step, is_reduction=kind is not None)
        is_own = self._is_rearranged(step) or passage.numbers_rows
        is_own |= passage.mixing not in (None, Mixing.DRAW, Mixing.MISALIGNED)

        start = edges[0] if kind is not None and step.name.startswith("scatter") else None
        operands = [
            self.meet_examples(x, step, layout, is_own=is_own) for x in edges if x is not start
        ]
        if passage.mixing is Mixing.DRAW and (
            self._choices.shares_keys or not operands[0].is_keyed
        ):
            doubt |= self.exchanges.fold_key(step)
        origin, is_squared = find_origin(step)
        self.normalizations.note_feedback(step, operands, origin)
        self._mark_offsets(operands)

        terms = combine(Kind.EXAMPLES, [*operands, Value(is_constant=True, events=doubt)])
        if self.normalizations.is_complete(origin, terms.events):
            origin = step.place
        if terms.rearranged_by:
            self._events.meetings.add(terms.rearranged_by | doubt)
        looks_up = step.name == "gather" and edges[0].is_weight and len(edges[0].shapes.whole) > 1
        if step.is_layer or (looks_up and edges[0].value.reads_weights):
            self._events.before_layers |= terms.events
            terms = terms._replace(reads_weights=True, behind_layers=terms.events)
        is_position = terms.is_position or (not step.has_examples and any(map(_is_count, edges)))
        terms = terms._replace(
            is_constant=False, is_position=is_position, origin=origin, is_squared=is_squared
        )

        if kind is None:
            values = [
                self._arrange(terms, step, passage, doubt, i) for i in range(len(step.results))
            ]
        else:
            values = [self._reduce(kind, terms, start, step)] * len(step.results)
        return _limit_derivative([self._add_degree(x, step) for x in values], step)

    def _find_reduction(self, step: Step, layout: Layout | None) -> Kind | None:
        """The kind of a sum or an extreme that takes all examples."""
        has_rows = any(x.shapes.grows and x.value.kind is Kind.EXAMPLES for x in step.edges)
        is_number = all(shapes.whole == () for shapes in step.results)
        is_chunked = layout is not None and layout.order in (Order.LOOSE, Order.PADDED)
        if not step.is_paired or (is_chunked and not has_rows and not step.scope.is_chunk):
            reduces = is_number
        else:
            reduces = has_rows and not step.grows
        return REDUCTIONS.get(step.name) if reduces and not step.has_stand_in else None

    def _find_passage(self, step: Step, *, is_reduction: bool) -> tuple[Passage, int]:
        """The passage of the rows, and the bit of its doubt."""
        if not step.results:
            return Passage(None), 0
        passage = Passage(None, Mixing.DRAW)
        if not _draws_rows(step):
            passage = follow_rows(step, is_reduction=is_reduction)

        rows = [x for x in step.edges if x.value.kind is not Kind.SHARED]
        has_only_positions = all(x.value.is_position for x in rows)
        if not step.has_examples:
            has_only_positions = any(map(_is_count, rows))
        if passage.mixing is Mixing.CERTAIN and rows and has_only_positions:
            passage = Passage(PLAIN, Mixing.POSITIONS)
        elif passage.mixing is Mixing.POSSIBLE and step.name in ("while", "pure_callback"):
            if not (step.is_layer or any(x.value.reads_weights for x in step.edges)):
                passage = MIXES  # It prepares the examples, which the whole batch can do.
        elif step.name == "concatenate" and passage.mixing is None and find_row_columns(step):
            passage = passage._replace(mixing=Mixing.NUMBERS)
        return passage, self.exchanges.doubt(step, passage.mixing) if passage.mixing else 0

    def _is_rearranged(self, step: Step) -> bool:
        rearranged_by = combine(Kind.EXAMPLES, [x.value for x in step.edges]).rearranged_by
        return bool(rearranged_by & ~self._events.get_doubts(Mixing.MISALIGNED))

    def _arrange(self, terms: Value, step: Step, passage: Passage, doubt: int, index: int) -> Value:
        """A result that has rows."""
        layout = passage.get_layout(index)
        has_known_rows = step.results[index].grows and (layout or PLAIN).is_known
        will_be_fed = passage.mixing is Mixing.CERTAIN and not self._choices.keep
        if will_be_fed and step.results[index].find_axis(step.parts) is not None:
            return terms._replace(rearranged_by=0)

        rearranged_by = terms.rearranged_by
        if has_known_rows:  # A number that a kernel has returned rearranges nothing.
            growing = [x.value for x in step.edges if x.shapes.grows]
            rearranged_by = combine(Kind.EXAMPLES, growing).rearranged_by
        is_kernel = passage.mixing is Mixing.POSSIBLE and step.name != "sort"
        if passage.mixing is not Mixing.DRAW and not (is_kernel and has_known_rows):
            rearranged_by |= doubt

        events = terms.events
        if passage.numbers_rows:
            numbers = rearranged_by & self._events.get_doubts(Mixing.NUMBERS)
            events &= ~numbers
            rearranged_by &= ~numbers
        if passage.aligns:
            rearranged_by &= ~self._events.get_doubts(Mixing.MISALIGNED)
        return terms._replace(
            layout=layout,
            events=events,
            rearranged_by=0 if passage.restores else rearranged_by,
            row_columns=find_row_columns(step),
        )

    def _mark_offsets(self, operands: Sequence[Value]) -> None:
        """A part sorts only its own examples, so the positions among them need its own counts."""
        positions = combine(Kind.EXAMPLES, [x for x in operands if x.is_position]).events
        if positions and any(
            x.layout and x.layout.is_sorted and not x.is_position for x in operands
        ):
            self._events.offsets |= sum(self._events.select(Feedback, positions))

    def _reduce(self, kind: Kind, terms: Value, start: Edge | None, step: Step) -> Value:
        value = self.accumulate(kind, terms, start, step)
        self.normalizations.note_sum(value.reductions, terms.origin, is_squared=terms.is_squared)
        if sums_one_term(step):
            self.single_terms |= value.reductions
        if value.kind is Kind.SUM and self._is_larger and step.edges[0].value.layout == MIXED:
            return value._replace(ratio=max(x.shapes.growth for x in step.edges))
        return value

    def accumulate(self, kind: Kind, terms: Value, start: Edge | None, step: Step) -> Value:
        """A reduction of terms with examples, which may be added to a start."""
        operands = [terms]
        if start is not None:
            is_shared = start.value.kind is Kind.SHARED and start.value.has_ratio(1)
            if start.value.kind is Kind.EXAMPLES:
                return combine(Kind.EXAMPLES, [terms, self.exchanges.give_up(start, step)])
            if (kind is Kind.SUM and start.value.has_ratio(self._sum_ratio)) or (
                kind is not Kind.SUM and (is_shared or start.value.kind is kind)
            ):
                operands.append(start.value)
            else:
                operands.append(self.exchanges.feed(start, step, is_start=kind is Kind.SUM))
        value = combine(kind, operands, ratio=self._sum_ratio)
        return value._replace(reductions=self._events.make_bit(step.place))


def _limit_derivative(values: Sequence[Value], step: Step) -> list[Value]:
    """The results, of which integers and stopped gradients have no derivative."""
    limited = []
    for value, variable in zip(values, step.equation.outvars, strict=True):
        is_real = jnp.issubdtype(getattr(variable.aval, "dtype", jnp.int32), jnp.inexact)
        is_trained = value.is_trained and is_real and step.name != "stop_gradient"
        limited.append(value._replace(is_trained=is_trained))
    return limited
