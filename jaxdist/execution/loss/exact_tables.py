"""Keeps frozen tables, such as a noise schedule, exact under mixed precision.

In bfloat16, `1 - alphas[t]` is zero for the first levels of a schedule. So what a loss computes from tables
and constants alone stays in their dtype, and is rounded where it meets other values. The loss still sees only
`compute_dtype`: a table in float32 would promote all activations after it, or fail in a convolution.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.adapter.leaves import format_path
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.jaxprs import ClosedJaxpr
from jaxdist.jaxprs.editing import run_equation
from jaxdist.jaxprs.table import OF_ANY_DTYPE, is_known
from jaxdist.jaxprs.traversal import Sources, find_uses, interpret, list_nested_jaxprs
from jaxdist.utils.result_warnings import warn

# An array with so many columns is a matrix of weights, whose rows are activations.
EMBEDDING_WIDTH = 16


class Value(NamedTuple):
    """A value of a jaxpr.

    Attributes:
      array: it may be wider than the jaxpr says if it comes from a table.
      table: the path of a table that it is computed from, without any other floating-point input.
      is_constant: whether it depends on no input but indices.
    """

    array: Any
    table: str = ""
    is_constant: bool = False


def call(loss: Callable[..., Any], stored: Weights, cast: Weights, inputs: Inputs, key: Any) -> Any:
    """`loss(cast, inputs, key)`, with the tables of the `stored` weights."""
    layout = inputs.layout
    if layout is None:
        return loss(cast, inputs, key)

    exact = layout.frozen.arrays(stored.frozen)
    narrow = layout.frozen.arrays(cast.frozen)
    rounded = {}  # The index in the model of each possible table, by its position among the arguments.
    for position, i in enumerate(layout.frozen.indices, start=len(jax.tree.leaves(cast.trained))):
        if (
            columns(narrow[i]) < EMBEDDING_WIDTH
            and narrow[i].dtype.itemsize < exact[i].dtype.itemsize
        ):
            rounded[position] = i
    if not rounded:
        return loss(cast, inputs, key)

    program, result = jax.make_jaxpr(lambda *x: loss(*x), return_shape=True)(cast, inputs, key)
    tables = find_tables(program, rounded)
    if not tables:
        return loss(cast, inputs, key)

    arguments = [Value(x, is_constant=is_index(x)) for x in jax.tree.leaves((cast, inputs, key))]
    for position in tables:
        i = rounded[position]
        arguments[position] = Value(exact[i], format_path(layout.entries[i].path))
    results = map(_round, _evaluate(program, arguments), program.jaxpr.outvars)
    return jax.tree.structure(result).unflatten(results)


def _evaluate(program: ClosedJaxpr, arguments: Sequence[Value]) -> list[Value]:
    def apply(equation: Any, operands: list[Value]) -> list[Value]:
        exact_results = _apply_exactly(equation, operands)
        if exact_results:
            return exact_results

        results = run_equation(program, equation, list(map(_round, operands, equation.invars)))
        is_constant = all(operand.is_constant for operand in operands)
        return [Value(x, is_constant=is_constant) for x in results]

    return interpret(program, arguments, apply, lambda x, _: Value(x, is_constant=True))


def _apply_exactly(equation: Any, operands: list[Value]) -> list[Value] | None:
    """The results in the dtype of a table; None if the operands have to be rounded first."""
    primitive = equation.primitive
    first = next((x for x in operands if x.table), None)
    if first is None:
        return None
    if primitive.name == "jit":
        return _evaluate(equation.params["jaxpr"], operands)
    if primitive.name == "convert_element_type":
        dtype = equation.params["new_dtype"]
        is_narrow = _is_float(equation.outvars[0].aval) and dtype.itemsize < 4
        return [first if is_narrow else Value(first.array.astype(dtype))]

    pairs = [(x, _is_float(atom.aval)) for x, atom in zip(operands, equation.invars, strict=True)]
    is_alone = all(x.table or x.is_constant for x, is_float in pairs if is_float)
    if is_alone and primitive.name in {*OF_ANY_DTYPE, "dot_general"}:
        options = dict(equation.params)
        if primitive.name == "dot_general":  # A product with a one-hot vector is a lookup.
            options |= {"preferred_element_type": None, "precision": (lax.Precision.HIGHEST,) * 2}
        wide = [
            jnp.asarray(x.array, first.array.dtype) if is_float else x.array
            for x, is_float in pairs
        ]
        results = jax.tree.leaves(primitive.bind(*wide, **options))
        return [Value(x, first.table if _is_float(x) else "") for x in results]

    if is_alone or list_nested_jaxprs(equation) or not is_known(equation):
        warn(
            f"compute_dtype rounds the table {first.table!r} where the loss passes it to {primitive.name}; "
            f"to keep it exact, write compute_dtype=jd.MixedPrecision(dtype, keep={first.table!r})",
            stacklevel=2,
        )
    return None


def _round(x: Value, atom: Any) -> Any:
    return lax.convert_element_type(x.array, atom.aval.dtype) if x.table else x.array


def _is_float(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def columns(x: Any) -> int:
    """The number of entries of an array for each position along its longest axis."""
    return x.size // max((1, *x.shape))


def is_index(x: Any) -> bool:
    """Whether an array has the dtype of indices, and not that of pixels or audio samples."""
    return x.dtype in (jnp.int32, jnp.int64)


def find_tables(program: Any, candidates: Collection[int]) -> set[int]:
    """Those of some arguments of a jaxpr, by their position, that it indexes or subtracts from constants."""
    arguments: list[Sources] = []
    for position, x in enumerate(program.in_avals):
        if position in candidates:
            arguments.append(frozenset([position]))
        elif is_index(x):
            arguments.append(frozenset())
        else:
            arguments.append(None)

    tables: set[int] = set()
    for equation, sources in find_uses(program, arguments):
        if _is_table_use(equation):
            tables |= sources
    return tables


def _is_table_use(equation: Any) -> bool:
    name = equation.primitive.name
    if name in ("slice", "dynamic_slice"):  # A lookup takes at most one row.
        return equation.outvars[0].aval.size <= columns(equation.invars[0].aval)
    return name in ("gather", "sub")
