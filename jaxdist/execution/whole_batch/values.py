"""What is known of an array in the loss of a whole batch, and which operations keep a sum a sum."""

import enum
import math
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import jax.numpy as jnp

from jaxdist.execution.whole_batch.layouts import Layout
from jaxdist.jaxprs import JaxprEqn, get_array_type
from jaxdist.jaxprs.table import MOVES, PLACEMENTS, get_primitive_name


class Kind(enum.Enum):
    """How the parts of a batch can compute an array."""

    SHARED = enum.auto()  # It does not depend on the examples.
    EXAMPLES = enum.auto()  # Each part computes its own.
    SUM = enum.auto()  # It is a multiple of the mean over the parts.
    MAX = enum.auto()
    MIN = enum.auto()
    WHOLE = (
        enum.auto()
    )  # It is another function of sums, of extremes or of all rows, which needs their totals.


REDUCED = (Kind.SUM, Kind.MAX, Kind.MIN)
REDUCTIONS = {
    **dict.fromkeys(("reduce_sum", "dot_general", "conv_general_dilated"), Kind.SUM),
    **dict.fromkeys(("psum", "psum_invariant", "scatter-add"), Kind.SUM),
    **dict.fromkeys(("reduce_max", "reduce_or", "pmax", "scatter-max"), Kind.MAX),
    **dict.fromkeys(("reduce_min", "reduce_and", "pmin", "scatter-min"), Kind.MIN),
}
# These add a term to what a loop carries.
ACCUMULATIONS = {"add": Kind.SUM, "add_any": Kind.SUM, "max": Kind.MAX, "min": Kind.MIN}
COPIES = MOVES | PLACEMENTS | {"convert_element_type", "stop_gradient", "copy", "name"}
LINEAR_IN_FIRST = COPIES | {
    *("neg", "reduce_sum", "psum", "psum_invariant", "cumsum"),
    *("split", "unstack", "gather", "dynamic_slice"),
}
COMPARISONS = {"eq", "ne", "lt", "le", "gt", "ge"}
POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2}
MOST_DEGREES = 4  # A loop might raise a degree forever.
LINEAR_IN_ALL = {"add", "add_any", "sub", "concatenate", "stack", "pad"}


class Value(NamedTuple):
    """What is known of an array.

    Attributes:
      kind: how the parts can compute it.
      ratio: its value for the whole batch over the mean of those for the parts; None if that is unknown.
      degree: the power of the number of examples with which it grows, as far as its operations show.
      is_zero: whether it is a constant zero, which fits any ratio.
      is_constant: whether it depends on no input.
      may_number: whether it is a constant that numbers something, perhaps the examples.
      is_position: whether its rows follow from counts alone, as a mask does from the sizes of groups.
      reads_weights: whether it depends on trained or frozen weights.
      is_trained: whether it has a derivative with respect to the trained weights.
      is_affine: whether it is affine in the totals that have such a derivative.
      events: a bit for each total, feedback and doubt on which it depends directly.
      behind_layers: those of its events that reach it only through a layer.
      reductions: a bit for each reduction over the examples from which it is computed without examples.
      layout: where the parts have their rows; None if any layout fits.
      rearranged_by: the doubts that have changed the order of its rows, unless that is undone.
      row_columns: the positions along its last axis that number the examples from 0.
      leaves: if it reads no weights, a bit for each array of the batch from which it is computed.
      is_keyed: whether it depends on a random key that differs between the parts.
      is_gathered: whether it is computed from all rows of the batch.
      is_last: whether no layer follows, so that it never goes back into the parts.
      origin: see `normalization.py`.
      is_squared: likewise.
    """

    kind: Kind = Kind.SHARED
    ratio: float | None = 1.0
    degree: float = 0
    is_zero: bool = False
    is_constant: bool = False
    may_number: bool = False
    is_position: bool = False
    reads_weights: bool = False
    is_trained: bool = False
    is_affine: bool = True
    events: int = 0
    behind_layers: int = 0
    reductions: int = 0
    layout: Layout | None = None
    rearranged_by: int = 0
    row_columns: tuple[int, ...] = ()
    leaves: int = 0
    is_keyed: bool = False
    is_gathered: bool = False
    is_last: bool = False
    origin: Hashable = None
    is_squared: bool = False

    @property
    def has_model_rows(self) -> bool:
        """Whether only the parts can compute it, because it has examples and depends on weights."""
        return self.kind is Kind.EXAMPLES and self.reads_weights

    def has_ratio(self, ratio: float) -> bool:
        """Whether it is this multiple of the mean over the parts, up to the rounding of its constants."""
        if self.kind not in (Kind.SHARED, Kind.SUM) or self.ratio is None:
            return False
        return self.is_zero or math.isclose(self.ratio, ratio, rel_tol=1e-6)


def combine(kind: Kind, operands: Sequence[Value], *, ratio: float | None = None) -> Value:
    """A value of this kind that depends on all operands."""
    events = near = reductions = rearranged_by = leaves = 0
    for operand in operands:
        events |= operand.events
        near |= operand.events & ~operand.behind_layers
        reductions |= operand.reductions
        rearranged_by |= operand.rearranged_by
        leaves |= operand.leaves
    has_rows = kind is Kind.EXAMPLES
    with_rows = [x.is_position for x in operands if x.kind is Kind.EXAMPLES]
    return Value(
        kind=kind,
        ratio=ratio,
        degree=_find_largest_degree(operands),
        is_constant=all(x.is_constant for x in operands),
        may_number=kind is Kind.SHARED and any(x.may_number for x in operands),
        is_position=has_rows and any(with_rows) and all(with_rows),
        reads_weights=any(x.reads_weights for x in operands),
        is_trained=any(x.is_trained for x in operands),
        is_affine=kind is not Kind.WHOLE or all(x.is_affine for x in operands),
        events=events,
        behind_layers=events & ~near,
        reductions=0 if has_rows else reductions,
        rearranged_by=rearranged_by if has_rows else 0,
        leaves=leaves,
        is_keyed=any(x.is_keyed for x in operands),
        is_gathered=kind is Kind.WHOLE and any(x.is_gathered for x in operands),
        is_last=kind is Kind.WHOLE and any(x.is_last for x in operands),
    )


def find_common_ratio(terms: Sequence[Value]) -> float | None:
    """The ratio of a sum of terms, or of a choice among them; None if they have no common one."""
    ratio = next((x.ratio for x in terms if not x.is_zero), 1.0)
    return ratio if ratio is not None and all(x.has_ratio(ratio) for x in terms) else None


def find_ratio(equation: JaxprEqn, operands: Sequence[Value]) -> float | None:
    """The ratio of an equation's results; None unless it is linear in the operands that are sums."""
    name = get_primitive_name(equation)
    ratios = [x.ratio for x in operands if x.ratio is not None and x.kind is not Kind.WHOLE]
    if len(ratios) < len(operands) or any(x.kind in (Kind.MAX, Kind.MIN) for x in operands):
        return None
    if name in ("mul", "dot_general"):
        return None if all(x.kind is Kind.SUM for x in operands) else ratios[0] * ratios[1]
    if name == "div" and operands[1].kind is Kind.SHARED and is_inexact(equation):
        return ratios[0] / ratios[1]

    if name in LINEAR_IN_ALL:
        terms, others = operands, []
    elif name == "select_n":
        terms, others = operands[1:], operands[:1]
    elif name in LINEAR_IN_FIRST and not _truncates(equation):
        terms, others = operands[:1], operands[1:]
    else:
        terms, others = [], operands
    is_shared = all(x.kind is Kind.SHARED and x.has_ratio(1) for x in others)
    return find_common_ratio(terms) if is_shared else None


def find_degree(equation: JaxprEqn, operands: Sequence[Value]) -> float:
    """The degree of an equation's results, apart from a sum over the examples."""
    name = get_primitive_name(equation)
    degrees = [x.degree for x in operands]
    if name in ("mul", "dot_general"):
        degree = sum(degrees)
    elif name == "div":
        degree = degrees[0] - degrees[1]
    elif name in POWERS or name == "integer_pow":
        degree = degrees[0] * POWERS.get(name, equation.params.get("y", 1))
    elif name in COMPARISONS or name in ("log", "log1p"):
        degree = 0
    else:
        degree = _find_largest_degree(operands[1:] if name == "select_n" else operands)
    return min(max(degree, -MOST_DEGREES), MOST_DEGREES)


def _find_largest_degree(terms: Sequence[Value]) -> float:
    """A fixed number, such as a guard against a count of zero, has no say."""
    return max((x.degree for x in terms if x.degree or not x.is_constant), default=0)


def find_extreme(name: str, operands: Sequence[Value]) -> Kind | None:
    """The kind of a maximum or a minimum that an operation keeps; None if it keeps neither."""
    kinds = {x.kind for x in operands if not (x.kind is Kind.SHARED and x.has_ratio(1))}
    for kind in (Kind.MAX, Kind.MIN):
        is_monotone = kind in (REDUCTIONS.get(name), ACCUMULATIONS.get(name))
        if kinds == {kind} and (is_monotone or name in COPIES):
            return kind
    return None


def is_inexact(equation: JaxprEqn) -> bool:
    """Whether the first result of an equation can have a derivative."""
    return jnp.issubdtype(get_array_type(equation.outvars[0]).dtype, jnp.inexact)


def _truncates(equation: JaxprEqn) -> bool:
    source, result = (get_array_type(x[0]).dtype for x in (equation.invars, equation.outvars))
    if source == result:
        return False
    return result == jnp.bool_ or (jnp.issubdtype(source, jnp.inexact) and not is_inexact(equation))
