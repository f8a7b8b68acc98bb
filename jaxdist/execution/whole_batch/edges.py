"""Compares the operands and the results of an equation in the traces of a whole batch and of a part."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxdist.execution.whole_batch.values import Value
from jaxdist.jaxprs import Atom, JaxprEqn
from jaxdist.jaxprs.moved_axes import list_moved_axes
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.taps import Tap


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

    @property
    def example_axes(self) -> list[int]:
        """The axes that may have examples."""
        axes = range(len(self.whole))
        if self.part is None or len(self.part) != len(self.whole):
            return [*axes] if self.part is None or self.grows else []
        return [i for i in axes if self.whole[i] != self.part[i]]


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
    if whole.shape == part.shape and whole.tobytes() == part.tobytes():
        return constant._replace(is_zero=not whole.any())
    is_number = whole.shape == part.shape == () and not np.iscomplexobj(whole)
    ratio = float(whole) / float(part) if is_number and whole and part else None
    return constant._replace(ratio=ratio)


def is_row_wise(equation: JaxprEqn, position: int, operand: Shapes, result: Shapes) -> bool:
    """Whether an equation certainly keeps the examples of an operand apart, and in their order."""
    axes = operand.example_axes
    if get_primitive_name(equation) != "reshape":
        return not axes or set(axes).isdisjoint(list_moved_axes(equation, position))
    if not axes:
        return True
    if len(axes) > 1 or len(result.example_axes) != 1:
        return False
    return math.prod(operand.whole[: axes[0]]) == math.prod(result.whole[: result.example_axes[0]])
