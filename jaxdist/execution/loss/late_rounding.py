"""Rounds the batch, frozen tables and sums as late as possible under mixed precision.

In bfloat16, the times of a diffusion model are off by up to 2, and `1 - alphas[t]` is zero for the first
levels of its schedule. So what a loss computes from the batch, tables and constants alone stays in their
dtype, and is rounded where it enters the model. A target, which meets only the outputs, is never rounded. The
loss still sees only `compute_dtype`: an array in float32 would promote all activations after it, or fail in a
convolution.
"""

from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.jaxprs import Jaxpr
from jaxdist.jaxprs.traversal import Sources, call_traced, find_uses
from jaxdist.jaxprs.widening import Value, has_narrow_number, run_wide

# An array with so many columns is a matrix of weights, whose rows are activations.
EMBEDDING_WIDTH = 16

Arguments = tuple[Weights, Inputs]


def call(loss: Callable[..., Any], stored: Arguments, cast: Arguments, key: Any) -> Any:
    """`loss(*cast, key)`, with the batch and the tables of the `stored` arguments. No result is rounded."""
    program, result = jax.make_jaxpr(lambda *x: loss(*x), return_shape=True)(*cast, key)
    arguments = [Value(x, is_constant=is_index(x)) for x in jax.tree.leaves((cast, key))]
    for position, x in _find_exact_tables(program, stored[0], *cast).items():
        arguments[position] = Value(x, is_wide=True, is_table=True)
    for position, x in enumerate(jax.tree.leaves(stored[1].batch), len(jax.tree.leaves(cast[0]))):
        if x.dtype.itemsize > arguments[position].array.dtype.itemsize:
            arguments[position] = Value(x, is_wide=True)
    if not (any(x.is_wide for x in arguments) or has_narrow_number(program)):
        return call_traced(program, result, cast, key)

    return jax.tree.structure(result).unflatten(x.array for x in run_wide(program, arguments))


def _find_exact_tables(
    program: Jaxpr, stored: Weights, cast: Weights, inputs: Inputs
) -> dict[int, jax.Array]:
    """The stored arrays that are tables, by their position among the arguments of the loss."""
    layout = inputs.layout
    if layout is None:
        return {}
    exact = layout.frozen.arrays(stored.frozen)
    narrow = layout.frozen.arrays(cast.frozen)
    candidates = {}
    for position, i in enumerate(layout.frozen.indices, start=len(jax.tree.leaves(cast.trained))):
        is_rounded = narrow[i].dtype.itemsize < exact[i].dtype.itemsize
        if is_rounded and columns(narrow[i]) < EMBEDDING_WIDTH:
            candidates[position] = exact[i]
    tables = find_tables(program, candidates) if candidates else ()
    return {position: candidates[position] for position in tables}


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
