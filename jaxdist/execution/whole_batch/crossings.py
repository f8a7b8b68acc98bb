"""Follows the rows of the examples through one equation, and finds out whether it may combine them."""

import itertools
import math
from fractions import Fraction
from typing import NamedTuple

import jax.numpy as jnp

from jaxdist.execution.whole_batch.edges import Edge
from jaxdist.execution.whole_batch.events import Mixing
from jaxdist.execution.whole_batch.layouts import MIXED, PLAIN, Layout, Order, merge_layouts
from jaxdist.execution.whole_batch.steps import Step
from jaxdist.execution.whole_batch.values import COMPARISONS, Kind
from jaxdist.jaxprs import JaxprEqn
from jaxdist.jaxprs.moved_axes import list_moved_axes
from jaxdist.jaxprs.sources import comes_from_jax
from jaxdist.jaxprs.table import PLACEMENTS, get_primitive_name

CUTS = ("slice", "split", "unstack")
LOOKUPS = ("gather", "dynamic_slice", "dynamic_update_slice")
# These would reorder the leading axes of an array, even if its shape stays the same.
TRANSPOSING = ("transpose", "dot_general", "conv_general_dilated")


class Passage(NamedTuple):
    """What an equation does with the rows.

    Attributes:
      layouts: that of all results, or one for each.
      mixing: why it may combine different examples; None if it certainly does not, or only passes on a doubt.
      restores: whether it undoes what has rearranged its operands.
      aligns: whether it undoes only the reshapes among these.
      numbers_rows: whether its indices only say that each row is to be taken from the same row.
    """

    layouts: Layout | list[Layout] | None
    mixing: Mixing | None = None
    restores: bool = False
    aligns: bool = False
    numbers_rows: bool = False

    def get_layout(self, index: int) -> Layout | None:
        """That of one result."""
        return self.layouts[index] if isinstance(self.layouts, list) else self.layouts


MIXES = Passage(MIXED, Mixing.CERTAIN)


def find_operand_layout(step: Step) -> Layout | None:
    """The layout in which an equation needs the rows that it gets from the whole batch."""
    if step.name == "concatenate" and _list_moved_operands(step):
        return PLAIN
    return _find_common_layout(step.edges)


def _find_common_layout(edges: list[Edge]) -> Layout | None:
    rows = [x.value for x in edges if x.value.kind is Kind.EXAMPLES]
    layout = merge_layouts(x.layout for x in rows if not x.is_position)
    if layout is not None and not layout.is_known:  # Positions are then those within the part.
        return layout
    layout = merge_layouts(x.layout for x in rows)
    return PLAIN if layout is None and any(x.has_other_rows for x in edges) else layout


def follow_rows(step: Step, *, is_reduction: bool) -> Passage:
    """The passage through an equation that has examples among its operands or results."""
    name = step.name
    if step.has_stand_in:
        return MIXES
    if any(_get_layout(x).order is Order.MIXED for x in step.edges):
        return _follow_mixed_rows(step)

    if _has_capacity(step):
        return MIXES

    moved = _list_moved_operands(step)
    if name in ("concatenate", "stack") and (moved or _has_pieces(step)):
        return _concatenate(step)
    if (name == "gather" or name.startswith("scatter")) and moved == [0]:
        passage = _index(step)
        if passage is not None:
            return passage

    layout = _find_common_layout(step.edges)
    if layout == MIXED or _makes_pairs(step) or _reads_other_chunks(step):
        return MIXES
    known = layout or PLAIN
    if name in CUTS and moved:
        return _cut(step, known)
    if not step.has_shapes:
        return _loosen(known)
    if name == "reshape":
        return _reshape(step, layout)
    if _breaks_misaligned_rows(step, known, is_reduction=is_reduction):
        return Passage(MIXED, Mixing.NEEDS_ORDER)
    if is_reduction:
        return Passage(None, restores=True)
    if moved is None:
        return Passage(layout if _has_slices(step) else _loosen(known).layouts, Mixing.POSSIBLE)
    if moved:
        return _move(step, known)
    if not step.has_examples and not any(x.shapes.grows for x in step.edges):
        return MIXES  # It makes rows of weights, such as a table of positions.
    if known.order is Order.KEPT and not _has_slices(step):
        return _loosen(known)
    return Passage(layout)


def _get_layout(edge: Edge) -> Layout:
    return edge.value.layout or PLAIN


def _list_moved_operands(step: Step) -> list[int] | None:
    """The operands whose examples are not treated row by row; None if that is unknown."""
    if step.groups_by_examples:
        return None
    moved = []
    for position, edge in enumerate(step.edges):
        if edge.shapes.grows:
            axes = list_moved_axes(step.equation, position)
            if axes is None:
                return None
            if not set(axes).isdisjoint(edge.shapes.list_example_axes(step.parts)):
                moved.append(position)
    return moved


def _has_slices(step: Step) -> bool:
    """Whether every array that has examples is longer along one axis, by the number of parts."""
    shapes = [*(x.shapes for x in step.edges), *step.results]
    return all(x.find_axis(step.parts) is not None for x in shapes if x.grows)


def _has_pieces(step: Step) -> bool:
    return any(_get_layout(x).order is Order.LOOSE and _get_layout(x).piece for x in step.edges)


def _has_capacity(step: Step) -> bool:
    """Whether sorted rows meet a limit that grows with the batch, beyond which they may be dropped."""
    rows = [x for x in step.edges if _get_layout(x).is_sorted and x.shapes.grows]
    if not rows:
        return False
    if step.name in COMPARISONS:
        limits = [x.value for x in step.edges if x.value.is_constant and not x.shapes.grows]
        return step.scope.caller is None and not all(x.has_ratio(1) for x in limits)
    if step.name.startswith("scatter"):
        return step.edges[0].shapes.grows and len(list_moved_axes(step.equation, 0) or ()) > 1
    if (
        step.name not in ("gather", "dynamic_slice")
        or rows[0] is not step.edges[0]
        or not _has_slices(step)
    ):
        return False
    lengths = [x.get_part_length(step.parts) for x in (rows[0].shapes, step.results[0])]
    return step.grows and lengths[1] < lengths[0]


def _makes_pairs(step: Step) -> bool:
    most = max((x.shapes.count_longer_axes() for x in step.edges), default=0)
    return step.name != "reshape" and any(
        x.count_longer_axes() > max(most, 1) for x in step.results
    )


def _reads_other_chunks(step: Step) -> bool:
    """Whether a chunk of a scan over the examples meets the rows of all chunks."""
    if not step.scope.is_chunk or step.name in LOOKUPS:
        return False
    return len({x.shapes.grows for x in step.edges if x.value.kind is Kind.EXAMPLES}) > 1


def _loosen(layout: Layout) -> Passage:
    if layout.order is not Order.KEPT:
        return Passage(layout)
    return Passage(layout._replace(order=Order.LOOSE), Mixing.POSSIBLE)


def _follow_mixed_rows(step: Step) -> Passage:
    """If a part mixes its own rows, they count as rows again once they meet a layer or the model's others."""
    meets_rows = any(x.value.is_trained and x.value.layout == PLAIN for x in step.edges)
    has_rows = all(x.find_axis(step.parts) is not None for x in step.results)
    if has_rows and (meets_rows or step.is_layer):
        return Passage(PLAIN, restores=True)
    return Passage(MIXED)


def _breaks_misaligned_rows(step: Step, layout: Layout, *, is_reduction: bool) -> bool:
    """If parts end in the middle of rows, the axes up to that of the examples must be treated as one."""
    edges = [(i, x) for i, x in enumerate(step.edges) if x.shapes.find_axis(step.parts) is not None]
    if layout.order is not Order.KEPT or all(x.is_aligned(layout, step.parts) for _, x in edges):
        return False
    leading = {x.shapes.list_leading(step.parts) for _, x in edges}
    moved = [list_moved_axes(step.equation, i) for i, _ in edges]
    if len(leading) > 1 or None in moved:
        return True
    (sizes,) = leading
    axes = set(range(len(sizes) + 1))
    if is_reduction:
        return not all(axes <= set(x or ()) for x in moved)
    is_weighted = any(x.varies_along(sizes) for x in step.edges if not x.shapes.grows)
    is_reordered = step.name in TRANSPOSING and not step.is_layer
    is_kept = all(x.list_leading(step.parts) == sizes for x in step.results)
    return is_weighted or is_reordered or not is_kept or any(axes & set(x or ()) for x in moved)


def _reshape(step: Step, layout: Layout | None) -> Passage:
    """A reshape keeps the order of the flat array."""
    operand, result = step.edges[0].shapes, step.results[0]
    if layout is None or layout.order is not Order.KEPT or not operand.grows:
        return Passage(layout)
    if not _has_slices(step):
        return _loosen(layout)

    before, after = (math.prod(x.list_leading(step.parts)) for x in (operand, result))
    layout = layout.repeat(Fraction(before, after))
    if layout.is_aligned(result.get_part_length(step.parts)):
        return Passage(layout, aligns=True)
    return Passage(layout, Mixing.MISALIGNED)


def _move(step: Step, layout: Layout) -> Passage:
    """An operation that certainly moves or combines elements along the axis of the examples."""
    name = step.name
    if name == "sort" and not jnp.issubdtype(step.edges[0].dtype, jnp.inexact):
        # Sorting by experts only reorders the rows, and sorting the indices finds the way back.
        return Passage(layout._replace(is_sorted=not layout.is_sorted), Mixing.POSSIBLE)
    if name == "pad":
        axes = step.edges[0].shapes.list_example_axes(step.parts)
        paddings = [step.equation.params["padding_config"][i] for i in axes]
        if all(low == interior == 0 <= high for low, high, interior in paddings):
            return Passage(layout._replace(order=Order.PADDED), Mixing.POSSIBLE)
    if name == "tile" and _has_slices(step):
        axis = step.results[0].find_axis(step.parts) or 0
        return Passage(layout.repeat(step.equation.params["reps"][axis]))
    if layout.is_sorted:
        return Passage(layout if _has_slices(step) else _loosen(layout).layouts, Mixing.POSSIBLE)
    if step.scope.is_chunk and name in LOOKUPS:
        return Passage(layout._replace(order=Order.LOOSE, piece=step.scope.whole), Mixing.POSSIBLE)
    return MIXES


def _concatenate(step: Step) -> Passage:
    layouts = [_get_layout(x) for x in step.edges]
    if _has_pieces(step):
        starts = [x.piece[0] for x in layouts if isinstance(x.piece, tuple)]
        if len(set(starts)) == 1:  # These are the features of one chunk.
            return Passage(merge_layouts(x.value.layout for x in step.edges))
        return Passage(layouts[0]._replace(piece=None)) if starts == sorted(starts) else MIXES

    others = step.edges[1:]
    if all(x.value.kind is Kind.SHARED and x.shapes.find_axis(step.parts) is None for x in others):
        return Passage(layouts[0]._replace(order=Order.PADDED), Mixing.POSSIBLE)
    if any(x.is_sorted for x in layouts):
        return Passage(merge_layouts(x.value.layout for x in step.edges), Mixing.POSSIBLE)
    if not all(x.shapes.grows for x in step.edges) or not _has_slices(step):
        return MIXES

    segments = []
    for edge, layout in zip(step.edges, layouts, strict=True):
        if not (layout.is_known and edge.is_aligned(layout, step.parts)):
            return MIXES
        segments += layout.list_segments(edge.shapes.get_part_length(step.parts))
    return Passage(PLAIN.with_segments(segments))


def _list_ranges(equation: JaxprEqn, axis: int) -> list[range]:
    """The positions along an axis that each result of a slice or a split has."""
    params = equation.params
    if get_primitive_name(equation) == "slice":
        stride = params["strides"][axis] if params["strides"] else 1
        return [range(params["start_indices"][axis], params["limit_indices"][axis], stride)]
    sizes = params.get("sizes", [1] * len(equation.outvars))
    return [*itertools.starmap(range, itertools.pairwise([0, *itertools.accumulate(sizes)]))]


def _cut(step: Step, layout: Layout) -> Passage:
    edge = step.edges[0]
    axis = edge.shapes.list_example_axes(step.parts)[0]
    ranges = _list_ranges(step.equation, axis)
    has_slices = all(x.find_axis(step.parts) is not None for x in step.results)
    if layout.order is not Order.KEPT and has_slices and ranges == [range(len(ranges[0]))]:
        return Passage(layout._replace(order=Order.KEPT), restores=not layout.is_sorted)

    if layout.is_known and has_slices and step.is_paired and edge.is_aligned(layout, step.parts):
        segments = layout.list_segments(edge.shapes.get_part_length(step.parts))
        found = [_find_segments(segments, x, step.parts) for x in ranges]
        if all(found):
            return Passage([layout.with_segments(x) for x in found])

    # A loop in Python, or `lax.map` with a remainder, takes all chunks in turn.
    is_loop = not step.is_paired or comes_from_jax(step.equation, "map")
    if is_loop and _are_all_rows_taken(step, axis):
        pieces = [layout._replace(order=Order.LOOSE, piece=(x.start,)) for x in ranges]
        return Passage(pieces, Mixing.POSSIBLE)
    return MIXES


def _find_segments(segments: list[int], taken: range, parts: int) -> list[int]:
    """The segments of a slice of the whole batch, if each part can take the same slice; else empty."""
    if taken.step > 1:
        is_regular = taken.start < taken.step and all(x % taken.step == 0 for x in segments)
        is_complete = len(taken) * taken.step == parts * sum(segments)
        return [x // taken.step for x in segments] if is_regular and is_complete else []
    bounds = [0, *itertools.accumulate(parts * x for x in segments)]
    if taken.start not in bounds or taken.stop not in bounds:
        return []
    return segments[bounds.index(taken.start) : bounds.index(taken.stop)]


def _are_all_rows_taken(step: Step, axis: int) -> bool:
    """Whether the slices of an operand in its jaxpr have each of its rows exactly once."""
    cuts = [x for x in step.list_readers() if get_primitive_name(x) in CUTS]
    length = step.edges[0].shapes.whole[axis]
    along_axis = [x for x in cuts if axis in (list_moved_axes(x, 0) or ())]
    ranges = {taken for x in along_axis for taken in _list_ranges(x, axis)}
    return sorted(itertools.chain(*ranges)) == [*range(length)]


def _index(step: Step) -> Passage | None:
    """A gather or a scatter along the examples that only numbers or sorts them; None for any other."""
    operand, indices, *updates = step.edges
    axis = operand.shapes.find_axis(step.parts)
    axes = [*(list_moved_axes(step.equation, 0) or ())]
    is_numbered = axis in axes and axes.index(axis) in indices.value.row_columns
    if is_numbered and _has_slices(step) and _have_same_rows(operand, indices, step.parts):
        layout = merge_layouts(x.value.layout for x in step.edges)
        return MIXES if layout == MIXED else Passage(layout, numbers_rows=True)

    by = indices.value.layout
    if by is None or not indices.value.rearranged_by or indices.value.is_position:
        return None
    is_real = jnp.issubdtype(operand.dtype, jnp.inexact)
    rows = (updates[0] if updates else operand).value.layout
    if step.name == "gather":
        if by.is_sorted != (rows is not None and rows.is_sorted):
            return Passage(by, restores=not by.is_sorted)
    elif rows is None or rows.is_sorted == by.is_sorted:
        layout = by._replace(is_sorted=not by.is_sorted, order=Order.KEPT)
        if merge_layouts([layout, operand.value.layout]) != MIXED:
            return Passage(layout, restores=is_real and by.is_sorted)
    return None


def _have_same_rows(first: Edge, second: Edge, parts: int) -> bool:
    return first.shapes.get_part_length(parts) == second.shapes.get_part_length(parts)


def find_row_columns(step: Step) -> tuple[int, ...]:
    """The columns of a result of integers that number the examples from 0, as in `x[arange(n), labels]`."""
    name = step.name
    values = [x.value for x in step.edges]
    result = step.results[0] if step.results else None
    if result is None or not result.grows:
        return ()
    if name == "iota":
        return (0,) if step.equation.params["dimension"] == result.find_axis(step.parts) else ()
    if name == "select_n":  # JAX adds the length to negative indices.
        return values[1].row_columns if values[0].is_zero else ()
    if name == "concatenate" and step.equation.params["dimension"] == len(result.whole) - 1:
        offsets = itertools.accumulate((x.shapes.whole[-1] for x in step.edges), initial=0)
        return tuple(
            x + i for value, x in zip(values, offsets, strict=False) for i in value.row_columns
        )

    is_copy = name in ("convert_element_type", "broadcast_in_dim", "reshape", *PLACEMENTS)
    if is_copy and _has_slices(step) and step.edges[0].shapes.grows:
        length = step.edges[0].shapes.get_part_length(step.parts)
        return values[0].row_columns if result.get_part_length(step.parts) == length else ()
    return ()
