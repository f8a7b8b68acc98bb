"""Cuts a loss into what a part computes from its examples, and the tail that is computed from totals."""

import math
from collections.abc import Collection, Sequence
from functools import cache
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.execution.loss.model_calls import is_own_derivative
from jaxdist.execution.whole_batch.events import Feedback, Total
from jaxdist.execution.whole_batch.fused import call_fused
from jaxdist.execution.whole_batch.layouts import Layout, cut_rows, join_rows
from jaxdist.execution.whole_batch.outline import Outline
from jaxdist.execution.whole_batch.steps import is_transparent
from jaxdist.jaxprs import Atom, Jaxpr, JaxprEqn, list_input_types
from jaxdist.jaxprs.editing import Cut, list_types, make_slicer, remove_dead_code, remove_prints
from jaxdist.jaxprs.pairing import is_stand_in
from jaxdist.jaxprs.taps import Tap, Tapped, get_tapped_shape, get_tapped_type, run_tapped
from jaxdist.jaxprs.traversal import walk_equations
from jaxdist.jaxprs.widening import Value, round_to, run_wide
from jaxdist.worker.precision import upcast

# Arrays by the bit of their event, or by the index of a result.
Arrays = dict[int, jax.Array]


class Programs:
    """The two halves of a loss. Their methods take the leaves of the arguments of one part's loss.

    Args:
      outline: that of the loss.
      part: its jaxpr for one part.
      whole: that for the whole batch; None if the batch has the size of a part.

    Attributes:
      totals: the sums, extremes and rows that the tail reads, by their bits.
      feedback: what the tail gives back to the parts, by its bit.
      changes_mesh: whether the loss runs under another mesh than the step, such as one with explicit axes.
      has_stand_in: whether a part still needs an equation for which it is too small.
    """

    def __init__(self, outline: Outline, part: Jaxpr, whole: Jaxpr | None) -> None:
        self.totals = outline.events.select(Total, outline.active)
        self.feedback = outline.feedback
        self.changes_mesh = any(map(is_own_derivative, walk_equations(part, None)))
        self._from_totals = [*outline.from_totals]
        self._averaged = [i for i in range(len(outline.results)) if i not in self._from_totals]
        self._part_trace = part
        self._whole_trace = part if whole is None else whole
        events = self.totals | self.feedback
        self._shapes = {bit: get_tapped_shape(part, x.part) for bit, x in events.items()}
        self._fed_shapes = {bit: self._shapes[bit] for bit in self.feedback}

        program = self._trace_part()
        # A part's own mean may be 0 / 0, and a scan would multiply that with a cotangent of zeros.
        live, is_read = remove_dead_code(program)
        self._part = Cut(live, [*compress(range(len(is_read)), is_read)])
        self.has_stand_in = any(map(is_stand_in, walk_equations(live)))
        self._cut_part = cache(make_slicer(remove_prints(program)))
        self._cut_tail = cache(make_slicer(remove_prints(self._trace_tail())))

    def run_part(
        self, arguments: Sequence[Any], fed: Arrays, *, prints: bool = True
    ) -> tuple[Arrays, Arrays]:
        """The results that the parts average, and this part's own value of each total."""
        count = len(self._averaged)
        cut = self._part if prints else self._cut_part(range(count + len(self.totals)))
        arrays = self._run_cut(cut, arguments, fed)
        results = dict(zip(self._averaged, arrays[:count], strict=True))
        return results, dict(zip(self.totals, arrays[count:], strict=True))

    def compute_owns(self, bits: Collection[int], arguments: Sequence[Any], fed: Arrays) -> Arrays:
        """This part's own value of some totals, and nothing else."""
        places = _locate(self.totals, bits, start=len(self._averaged))
        owns = self._run_cut(self._cut_part(tuple(places)), arguments, fed)
        return dict(zip(places.values(), owns, strict=True))

    def compute_results(
        self, indices: Collection[int], arguments: Sequence[Any], totals: Arrays
    ) -> Arrays:
        """Results of the whole batch, in dtypes that may be wider than those of the loss."""
        places = _locate(self._from_totals, indices, start=0)
        values = self._run_tail(self._cut_tail(tuple(places)), arguments, totals)
        return {i: jnp.asarray(x.array) for i, (x, _) in zip(places.values(), values, strict=True)}

    def list_tail_arguments(self, indices: Collection[int] | None = None) -> list[int]:
        """The positions of the arguments that the tail reads for some results; None means for anything."""
        places = range(len(self._from_totals) + len(self.feedback))
        if indices is not None:
            places = _locate(self._from_totals, indices, start=0)
        count = len(self._whole_trace.invars)
        return [i for i in self._cut_tail(tuple(places)).reads if i < count]

    def compute_feedback(
        self, bits: Collection[int], arguments: Sequence[Any], totals: Arrays
    ) -> Arrays:
        """What goes into the examples. Rows have a leading axis of all parts."""
        places = _locate(self.feedback, bits, start=len(self._from_totals))
        values = self._run_tail(self._cut_tail(tuple(places)), arguments, totals)
        fed = {}
        for bit, (value, atom) in zip(places.values(), values, strict=True):
            array = jnp.asarray(round_to(value, atom))
            is_rows = self.feedback[bit].layout is not None
            fed[bit] = self.cut(bit, array) if is_rows else _fit(array, self._shapes[bit].shape)
        return fed

    def cut(self, bit: int, array: jax.Array) -> jax.Array:
        """The rows of a total or a feedback, with a leading axis of all parts."""
        return cut_rows(array, self._find_layout(bit), self._shapes[bit].shape)

    def join(self, bit: int, parts: jax.Array) -> jax.Array:
        """The inverse of `cut`, for a total."""
        shape = get_tapped_shape(self._whole_trace, self.totals[bit].whole).shape
        return join_rows(parts, self._find_layout(bit), shape)

    def list_gathered_shapes(self) -> list[tuple[int, ...]]:
        """Those of the totals that are rows."""
        rows = [x for x in self.totals.values() if x.layout is not None]
        return [get_tapped_shape(self._whole_trace, x.whole).shape for x in rows]

    def _find_layout(self, bit: int) -> Layout:
        """Inside of scans, the layout of a flat array repeats for each iteration."""
        event = self.totals.get(bit) or self.feedback[bit]
        assert event.layout is not None, "only rows have a layout"
        inner = get_tapped_type(self._part_trace, event.part)
        return event.layout.repeat(math.prod(self._shapes[bit].shape) // inner.size)

    def _run_cut(self, cut: Cut, arguments: Sequence[Any], fed: Arrays) -> list[jax.Array]:
        inputs = dict(enumerate(arguments))
        for i, (bit, shape) in enumerate(self._fed_shapes.items(), start=len(arguments)):
            inputs[i] = fed[bit] if bit in fed else jnp.zeros(shape.shape, shape.dtype)
        return cut(inputs)

    def _run_tail(
        self, cut: Cut, arguments: Sequence[Any], totals: Arrays
    ) -> list[tuple[Value, Atom]]:
        pairs = zip(arguments, list_input_types(self._whole_trace), strict=True)
        inputs = [x if jnp.shape(x) == aval.shape else None for x, aval in pairs]
        inputs += [totals.get(bit) for bit in self.totals]

        values = []
        for i, aval in zip(cut.reads, list_input_types(cut.program), strict=True):
            array = inputs[i]
            if array is None:  # Dead code elimination stops at some calls, which then ignore it.
                array = jnp.zeros(aval.shape, aval.dtype)
            elif jnp.shape(array) != aval.shape:  # A part of one example needs fewer broadcasts.
                is_reshaped = array.size == aval.size
                array = (
                    array.reshape(aval.shape)
                    if is_reshaped
                    else jnp.broadcast_to(array, aval.shape)
                )
            values.append(Value(array, is_wide=jax.typeof(array).dtype != aval.dtype))
        return [*zip(run_wide(cut.program, values), cut.program.outvars, strict=True)]

    def _trace_part(self) -> Jaxpr:
        part = self._part_trace
        wanted = [x.part for x in self.totals.values()]

        def enter(equation: JaxprEqn, place: Tap, operands: list[Any], run: Any) -> Tapped:
            if is_transparent(equation):
                return run(operands, {})
            inside = [x for x in self.totals.values() if x.part[: len(place)] == place]
            fused = {x.part: x.fused_result for x in inside if x.fused_result is not None}
            return call_fused(part, equation, operands, fused, run)

        def run_part(arguments: list[Any], fed: list[Any]) -> list[Any]:
            given = {x.part: array for x, array in zip(self.feedback.values(), fed, strict=True)}
            results, found = run_tapped(part, arguments, given, wanted, enter=enter)
            owns = [x if x.dtype == bool else upcast(x) for x in map(found.__getitem__, wanted)]
            return [*(results[i] for i in self._averaged), *owns]

        return jax.make_jaxpr(run_part)(list_types(part), [*self._fed_shapes.values()])

    def _trace_tail(self) -> Jaxpr:
        whole = self._whole_trace

        def get_tap(event: Total | Feedback) -> Tap:
            return event.part if whole is self._part_trace else event.whole

        taps = [*map(get_tap, self.totals.values())]
        wanted = [*map(get_tap, self.feedback.values())]

        def run_tail(arguments: list[Any], totals: list[Any]) -> list[Any]:
            given = dict(zip(taps, totals, strict=True))
            results, found = run_tapped(whole, arguments, given, wanted)
            found |= given
            return [*(results[i] for i in self._from_totals), *(found[tap] for tap in wanted)]

        shapes = [get_tapped_shape(whole, tap) for tap in taps]
        return jax.make_jaxpr(run_tail)(list_types(whole), shapes)


def _locate(keys: Collection[int], chosen: Collection[int], *, start: int) -> dict[int, int]:
    """The chosen keys, by their positions among the results of a program."""
    return {position: key for position, key in enumerate(keys, start) if key in chosen}


def _fit(x: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """An array that is the same for all examples, in the shape that a part needs."""
    if x.size == math.prod(shape):
        return x.reshape(shape)
    if x.ndim != len(shape):  # A part of one example has lost that axis.
        return x.reshape(-1, *shape)[0]
    first_rows = tuple(
        slice(None if old == new else 1) for old, new in zip(x.shape, shape, strict=True)
    )
    return jnp.broadcast_to(x[first_rows], shape)
