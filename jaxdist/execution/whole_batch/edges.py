"""Compares the operands and the results of an equation in the traces of a whole batch and of a part."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxdist.execution.whole_batch.layouts import Layout
from jaxdist.execution.whole_batch.values import Kind, Value
from jaxdist.jaxprs import Atom, JaxprEqn, get_array_type
from jaxdist.jaxprs.table import REARRANGEMENTS, get_primitive_name
from jaxdist.jaxprs.taps import Tap

# A smaller constant matrix, such as one that mixes colors, counts as a step in preparing the examples.
LEAST_CONSTANT_WEIGHTS = 1024


class Shapes(NamedTuple):
    """The shape of an array for the whole batch, and that for a part; None if that trace lacks it."""

    whole: tuple[int, ...]
    part: tuple[int, ...] | None

    @property
    def growth(self) -> float:
        """How many times as large it is for the whole batch; 1 if that is unknown."""
        if self.part is None or self.part == self.whole:
            return 1
        return math.prod(self.whole) / max(math.prod(self.part), 1)

    @property
    def grows(self) -> bool:
        """Whether it is known to have examples."""
        return self.growth != 1

    def list_example_axes(self, parts: int) -> list[int]:
        """The axes that are known to have examples."""
        if self.part is None or not self.grows:
            return []
        if len(self.part) == len(self.whole):
            return [i for i, length in enumerate(self.part) if length != self.whole[i]]

        # A part of one example may have lost that axis.
        squeezed = [x for x in self.part if x != 1]
        for axis, length in enumerate(self.whole):
            others = [x for i, x in enumerate(self.whole) if i != axis and x != 1]
            if length == parts and others == squeezed:
                return [axis]
        return [*range(len(self.whole))]

    def find_axis(self, parts: int) -> int | None:
        """The axis of which each part has an equal slice; None if there is no such axis."""
        axes = self.list_example_axes(parts)
        return axes[0] if len(axes) == 1 and self.growth == parts else None

    def list_leading(self, parts: int) -> tuple[int, ...]:
        """The sizes of the axes before that one."""
        return self.whole[: self.find_axis(parts) or 0]

    def get_part_length(self, parts: int) -> int:
        """The length of that axis in a part."""
        return self.whole[self.find_axis(parts) or 0] // parts

    def count_longer_axes(self) -> int:
        """The number of axes that are longer for the whole batch."""
        if self.part is None or len(self.part) != len(self.whole):
            return int(self.grows)
        return sum(x > y for x, y in zip(self.whole, self.part, strict=True))


class Edge(NamedTuple):
    """An operand of an equation, or a result of a jaxpr.

    Attributes:
      value: what is known of it.
      shapes: its two shapes.
      dtype: its dtype.
      whole: its tap in the trace of the whole batch.
      part: that in the trace of a part; None if it has none that can be reached.
    """

    value: Value
    shapes: Shapes
    dtype: Any
    whole: Tap
    part: Tap | None

    @property
    def has_other_rows(self) -> bool:
        """Whether it has another value for each example, which no part computes by itself."""
        value = self.value
        is_numbered = value.kind is Kind.SHARED and value.ratio is None
        return self.shapes.grows and (value.is_gathered or is_numbered)

    @property
    def is_weight(self) -> bool:
        """Whether it is an array of weights, which may also be those of a teacher or a constant."""
        shape = self.shapes.whole
        is_large = len(shape) > 1 and math.prod(shape) >= LEAST_CONSTANT_WEIGHTS
        is_weight = (self.value.reads_weights and math.prod(shape) > 1) or is_large
        return is_weight and self.value.kind is Kind.SHARED and not self.shapes.grows

    def is_aligned(self, layout: Layout, parts: int) -> bool:
        """Whether each part has whole rows of it, if it has this layout."""
        return layout.is_aligned(self.shapes.get_part_length(parts))

    def varies_along(self, leading: tuple[int, ...]) -> bool:
        """Whether it may have another value for each position along the leading axes of another operand."""
        shape = self.shapes.whole
        is_repeated = math.prod(shape[: len(leading)]) == 1
        return not is_repeated and (not self.is_weight or len(shape) > 2 or shape[-1:] == (1,))


def compare_shapes(whole: Atom, part: Atom | None) -> Shapes:
    """The shapes of two partners."""
    part_shape = None if part is None else getattr(part.aval, "shape", ())
    return Shapes(getattr(whole.aval, "shape", ()), part_shape)


def compare_constants(whole: Any, part: Any) -> Value:
    """What is known of a constant from its two values, such as the divisors of a mean."""
    constant = Value(is_constant=True)
    if isinstance(whole, Tracer) or isinstance(part, Tracer):
        return constant._replace(ratio=1.0 if whole is part else None)
    if jnp.issubdtype(jax.typeof(whole).dtype, jax.dtypes.extended):
        return constant
    if whole is part and np.ndim(whole):  # It may be large, or on other hosts.
        return constant

    whole, part = np.asarray(whole), np.asarray(part)
    if not (whole.any() or part.any()):
        return constant._replace(is_zero=True)
    if whole.shape == part.shape and whole.tobytes() == part.tobytes():
        return constant
    if whole.dtype.kind in "iu" and all(
        np.array_equal(x.ravel(), range(x.size)) for x in (whole, part)
    ):
        constant = constant._replace(
            row_columns=(0,) if whole.size == max(whole.shape, default=0) else ()
        )
    is_number = whole.shape == part.shape == () and not np.iscomplexobj(whole)
    ratio = float(whole) / float(part) if is_number and whole and part else None
    return constant._replace(ratio=ratio)


def infer_part_shape(equation: JaxprEqn, operand: Shapes, parts: int) -> tuple[int, ...] | None:
    """The shape of a part after a rearrangement that JAX has left out of its trace; None if it is unknown."""
    name = get_primitive_name(equation)
    shape = [*get_array_type(equation.outvars[0]).shape]
    axis = operand.find_axis(parts)
    if axis is None or name not in REARRANGEMENTS:
        return None
    if name == "broadcast_in_dim":
        axis = equation.params["broadcast_dimensions"][axis]
    elif name == "transpose":
        axis = equation.params["permutation"].index(axis)
    elif name in ("reshape", "squeeze"):
        leading = math.prod(operand.whole[:axis])
        axis = int(np.searchsorted(np.cumprod(shape), leading, side="right"))
    elif shape[axis] != operand.whole[axis]:
        return None
    if shape[axis] % parts:
        return None
    shape[axis] //= parts
    return tuple(shape)
