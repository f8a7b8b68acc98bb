"""Warns of two arrays that only their use in the loss identifies: legacy random keys and rounded tables."""

import warnings
from collections.abc import Generator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Literal, jaxprs_in_params

from jaxdist.adapter.leaves import text_of
from jaxdist.execution.model_calls import Inputs, Weights
from jaxdist.keys import is_key

# The inputs that a value is computed from, by their index in the model. None stands for an input that rules
# the warning out.
Sources = frozenset[int] | None


def warn_of_legacy_keys(program: Any, weights: Weights, inputs: Inputs) -> None:
    """Warns if the loss draws from a carried `jax.random.PRNGKey` alone, which all workers have in common."""
    if (layout := inputs.layout) is None:
        return
    mutable = layout.mutable.arrays(inputs.mutable)
    given: list[Sources] = [frozenset()] * len(jax.tree.leaves(weights))
    given += [None] * len(jax.tree.leaves(inputs.batch))
    for i, x in mutable.items():
        is_legacy = x.dtype == jnp.uint32 and x.shape[-1:] in ((2,), (4,))
        given.append(None if is_key(x) else frozenset([i] * is_legacy))
    given += [frozenset()] * (len(program.in_avals) - len(given) - 1) + [None]  # The key is last.
    for equation, sources in _uses(program, given) if any(given) else ():
        if equation.primitive.name == "random_bits":
            path = text_of(layout.entries[min(sources)].path)
            warnings.warn(
                f"the loss draws from {path!r}, a key of uint32 as from jax.random.PRNGKey, so all workers "
                "draw the same numbers; begin with jax.random.key(seed), which each worker folds with its "
                "index, or draw from the key that the loss is given",
                stacklevel=2,
            )
            return


def warn_of_rounded_tables(program: Any, stored: Weights, cast: Weights, inputs: Inputs) -> None:
    """Warns if the loss looks values up in a frozen vector that `compute_dtype` has rounded."""
    if (layout := inputs.layout) is None:
        return
    before, after = (layout.frozen.arrays(x.frozen) for x in (stored, cast))
    rounded = {
        i for i, x in after.items() if x.ndim == 1 and x.dtype.itemsize < before[i].dtype.itemsize
    }
    given: list[Sources] = [None] * len(jax.tree.leaves(cast.trained))
    given += [frozenset([i]) if i in rounded else None for i in layout.frozen.indices]
    given += [None] * (len(program.in_avals) - len(given))
    for equation, sources in _uses(program, given) if rounded else ():
        name = equation.primitive.name
        if name == "gather" or (
            name in ("slice", "dynamic_slice") and equation.outvars[0].aval.size == 1
        ):
            path = text_of(layout.entries[min(sources)].path)
            warnings.warn(
                f"compute_dtype rounds {path!r} to {after[min(sources)].dtype}, and the loss reads it as a "
                f"table; to keep it exact, write keep_dtype={path!r} next to compute_dtype",
                stacklevel=2,
            )
            return


def _uses(
    program: Any, given: Sequence[Sources]
) -> Generator[tuple[Any, frozenset[int]], None, list[Sources]]:
    """Yields each equation whose first operand has sources, with them; returns those of the results."""
    jaxpr = getattr(program, "jaxpr", program)
    known = dict(zip(jaxpr.invars, given, strict=True))

    def of(x: Any) -> Sources:
        return frozenset() if isinstance(x, Literal) else known.get(x, frozenset())

    for equation in jaxpr.eqns:
        operands = [*map(of, equation.invars)]
        if operands and operands[0]:
            yield equation, operands[0]
        joined = None if None in operands else frozenset(i for x in operands for i in x or ())
        results = [joined] * len(equation.outvars)
        for inner in jaxprs_in_params(equation.params):
            # A body takes the last operands: a conditional begins with its index.
            if any(operands) and 0 < len(inner.invars) <= len(operands):
                made = yield from _uses(inner, operands[-len(inner.invars) :])
                results = made if equation.primitive.name == "jit" else results
        known |= zip(equation.outvars, results, strict=True)
    return [*map(of, jaxpr.outvars)]
