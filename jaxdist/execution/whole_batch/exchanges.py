"""Records what the parts of a batch give to the whole batch, what they get from it, and what is in doubt."""

import math

import jax.numpy as jnp
from jax.dtypes import extended

from jaxdist.execution.whole_batch.edges import Edge
from jaxdist.execution.whole_batch.events import Doubt, Events, Feedback, Mixing, Total
from jaxdist.execution.whole_batch.layouts import PLAIN, Layout
from jaxdist.execution.whole_batch.steps import Step
from jaxdist.execution.whole_batch.values import REDUCED, Kind, Value, combine
from jaxdist.jaxprs.sources import comes_from_jax

# What these compute along the examples depends on their order.
READ_ORDER = ("slice", "split", "unstack", "dynamic", "gather", "scatter", "cum", "scan", "pad")


class Exchanges:
    """Turns operands into events, and returns the values that the operation then has in their place.

    Attributes:
      events: all that it has recorded.
      trained_totals: the totals that have a derivative with respect to the trained weights.
    """

    def __init__(self, *, gathers_for_sums: bool) -> None:
        self.events = Events()
        self.trained_totals = 0
        self._gathers_for_sums = gathers_for_sums

    def doubt(self, step: Step, mixing: Mixing, needs: int = 0) -> int:
        """Records a doubt about an equation, or about the one around it, and returns its bit."""
        site = step.site
        if step.scope.misaligned_by and mixing is Mixing.CERTAIN:
            mixing = Mixing.NEEDS_ORDER
            needs = step.scope.misaligned_by
        rows = [x for x in site.edges if x.value.kind is not Kind.SHARED]
        operands = combine(Kind.EXAMPLES, [x.value for x in rows])
        earlier = self.events.get_doubts(Mixing.CERTAIN, Mixing.POSSIBLE, Mixing.SOLVED)
        reads_order = mixing is Mixing.MISALIGNED or (
            mixing is Mixing.CERTAIN
            and step.name.startswith(READ_ORDER)
            and not (self.events.follow(operands.events) & earlier or step.has_stand_in)
            and not comes_from_jax(step.scope.caller or step.equation, "roll")
        )
        doubt = Doubt(
            site.place,
            mixing,
            step.scope.caller or step.equation,
            needs=needs or operands.rearranged_by,
            reads_weights=operands.reads_weights,
            is_layer=site.is_layer,
            can_gather=all(_can_gather(x, site) for x in rows if x.value.has_model_rows),
            reads_order=reads_order,
        )
        return self.events.add(doubt)

    def give_up(self, edge: Edge, step: Step) -> Value:
        """The value of an operand that cannot be exchanged here. The equation around it may still be."""
        mixing = Mixing.UNSOLVED if step.site is step else Mixing.CERTAIN
        return combine(Kind.EXAMPLES, [edge.value, Value(events=self.doubt(step, mixing))])

    def take_total(self, edge: Edge, step: Step) -> Value:
        """The value of an operand for an operation that is not linear in it."""
        value = edge.value
        if value.kind not in REDUCED:
            return value
        if edge.part is None:
            return self.give_up(edge, step)
        bit = self._add_total(Total(value, edge.whole, edge.part, edge.shapes.whole == ()))
        is_affine = value.kind is Kind.SUM or not value.is_trained
        return value._replace(
            kind=Kind.WHOLE, ratio=None, is_affine=is_affine, is_keyed=False, events=bit
        )

    def _add_total(self, total: Total) -> int:
        bit = self.events.add(total)
        if total.source.is_trained:
            self.trained_totals |= bit
        return bit

    def gather(self, edge: Edge, step: Step) -> Value:
        """The value of an operand for an operation that runs on the whole batch."""
        value = edge.value
        if value.kind is not Kind.EXAMPLES:
            return self.take_total(edge, step)
        events = self.events
        gathered = Value(Kind.WHOLE, None, is_gathered=True, is_keyed=step.scope.is_keyed)

        if not value.reads_weights:  # It is computed again, from the arrays of the whole batch.
            events.leaves |= value.leaves
            sources = events.follow(value.events)
            bits = sum(events.select(Total, sources)) | sources & events.get_doubts(Mixing.SOLVED)
            draws = sources & events.get_doubts(Mixing.DRAW)
            if draws:
                bits |= self.doubt(step, Mixing.NEEDS_ORDER, draws)
            return gathered._replace(is_keyed=gathered.is_keyed or value.is_keyed, events=bits)

        rearranged_by = value.rearranged_by & ~events.get_doubts(Mixing.MISALIGNED)
        if rearranged_by:
            bits = value.events | self.doubt(step, Mixing.NEEDS_ORDER, rearranged_by)
        elif edge.part is None or not _can_gather(edge, step):
            bits = value.events | self.doubt(step, Mixing.UNSOLVED)
        else:
            layout = _flatten(value.layout or PLAIN, edge, step)
            bits = self._add_total(Total(value, edge.whole, edge.part, False, layout=layout))
        is_trained = value.is_trained
        return gathered._replace(
            reads_weights=True, is_trained=is_trained, is_affine=not is_trained, events=bits
        )

    def feed(
        self, edge: Edge, step: Step, layout: Layout | None = None, *, is_start: bool = False
    ) -> Value:
        """The value of an operand that the parts get from the whole batch; its rows get the layout."""
        source = self.take_total(edge, step)
        if source.kind is Kind.EXAMPLES:
            return source
        if edge.part is None or step.scope.is_fused:
            return self.give_up(edge, step)

        # These doubts count only if the parts do not turn out to use their own value.
        doubts = 0
        layout = (layout or PLAIN) if edge.has_other_rows else None
        if layout is None:
            if self._gathers_for_sums and source.reads_weights and not source.is_gathered:
                doubts = self.doubt(step, Mixing.CERTAIN)
        elif step.scope.is_closed or edge.shapes.find_axis(step.parts) is None:
            doubts = self.doubt(step, Mixing.CERTAIN)
        elif not layout.is_known:
            doubts = self.doubt(step, Mixing.NEEDS_ORDER)

        flat = None if layout is None or doubts else _flatten(layout, edge, step)
        source = source._replace(events=source.events | doubts)
        equation = step.scope.caller or step.equation
        bit = self.events.add(Feedback(source, edge.whole, edge.part, equation, flat, is_start))
        fed = combine(Kind.SHARED if layout is None else Kind.EXAMPLES, [source], ratio=1.0)
        return fed._replace(
            is_constant=False, may_number=False, events=bit, reductions=0, layout=layout
        )

    def fold_key(self, step: Step) -> int:
        """Gives each part its own key for a draw, and returns the bit of that."""
        edge = step.edges[0]
        if edge.part is None or step.scope.is_fused:
            return self.doubt(step, Mixing.UNSOLVED)
        bit = self.events.add(
            Feedback(edge.value, edge.whole, edge.part, step.equation, is_key=True)
        )
        self.events.keys |= bit
        return bit


def _can_gather(edge: Edge, step: Step) -> bool:
    has_rows = edge.part is not None and edge.shapes.find_axis(step.parts) is not None
    return has_rows and not jnp.issubdtype(edge.dtype, extended)


def _flatten(layout: Layout, edge: Edge, step: Step) -> Layout:
    return layout.repeat(math.prod(edge.shapes.list_leading(step.parts)))
