"""Finds two kinds of array that only their use in the loss identifies: legacy random keys and tables."""

import warnings
from collections.abc import Collection, Sequence
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.leaves import text_of
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.jaxprs.editing import pruned
from jaxdist.jaxprs.table import name_of
from jaxdist.jaxprs.traversal import bodies, equations, interpret, nested
from jaxdist.keys import is_key, may_be_raw_key

# The numbers of the inputs that a value is computed from. None means that it depends on an excluded input.
Sources = frozenset[int] | None


def legacy_keys(program: Any, weights: Weights, inputs: Inputs) -> dict[int, bool]:
    """The mutable arrays from which all workers would draw the same, and whether that is certainly unwanted.

    It is if the array is only used as a key, the loss replaces it, and nothing else that it draws differs
    between workers. Otherwise it may be a counter, or workers may share these numbers on purpose.
    """
    if (layout := inputs.layout) is None:
        return {}
    given: list[Sources] = [frozenset()] * len(jax.tree.leaves(weights))
    given += [None] * len(jax.tree.leaves(inputs.batch))
    positions = {}
    for i, x in layout.mutable.arrays(inputs.mutable).items():
        positions[i] = len(given)
        given.append(None if is_key(x) else frozenset([i] * may_be_raw_key(x)))
    given += [frozenset()] * (len(program.in_avals) - len(given) - 1) + [None]  # The key is last.
    if not any(given):
        return {}
    differing = [frozenset([0] * (sources is None)) for sources in given]
    has_others = bool(_drawn_from(program, differing))
    returned = _returned(program, given)
    return {
        i: not has_others and i in returned and _is_only_wrapped(program, positions[i])
        for i in sorted(_drawn_from(program, given))
    }


def warn_of_legacy_keys(program: Any, weights: Weights, inputs: Inputs) -> None:
    """Warns of the `legacy_keys` that the step leaves the same for all workers."""
    left = [i for i, is_certain in legacy_keys(program, weights, inputs).items() if not is_certain]
    if left and inputs.layout:
        path = text_of(inputs.layout.entries[left[0]].path)
        warnings.warn(
            f"the loss draws from {path!r}, a key of uint32 as from jax.random.PRNGKey, so all workers "
            "draw the same numbers; begin with jax.random.key(seed), which each worker folds with its "
            "index, or draw from the key that the loss is given",
            stacklevel=2,
        )


def warn_of_equal_microbatches(program: Any, weights: Weights, inputs: Inputs) -> None:
    """Warns if the loss draws from a carried key alone, with which every microbatch begins."""
    if (layout := inputs.layout) is None:
        return
    given: list[Sources] = [None] * len(jax.tree.leaves((weights, inputs.batch)))
    for i, x in layout.mutable.arrays(inputs.mutable).items():
        given.append(frozenset([i] * (is_key(x) or may_be_raw_key(x))))
    given += [None] * (len(program.in_avals) - len(given))
    if any(given) and (drawn := _drawn_from(program, given)):
        warnings.warn(
            f"the loss draws from {text_of(layout.entries[min(drawn)].path)!r}, so with accumulate all "
            "microbatches of a step draw the same numbers; draw from the key that the loss is given",
            stacklevel=2,
        )


def _drawn_from(program: Any, given: Sequence[Sources]) -> set[int]:
    uses = _uses(program, given)
    return {i for x, sources in uses if x.primitive.name == "random_bits" for i in sources}


def _returned(program: Any, given: Sequence[Sources]) -> set[int]:
    """The sources that a result with the type of a key depends on."""
    _, needed = pruned(program, [*map(may_be_raw_key, program.out_avals)])
    return {i for sources in compress(given, needed) for i in sources or ()}


def _is_only_wrapped(program: Any, position: int) -> bool:
    """Whether an argument is neither returned as it is, nor read as anything but a key."""
    variable = program.jaxpr.invars[position]
    return not any(x is variable for x in program.jaxpr.outvars) and all(
        name_of(equation) in ("jit", "scan") and _is_only_wrapped(nested(equation)[0], i)
        for equation in equations(program, None)
        for i, x in enumerate(equation.invars)
        if x is variable and name_of(equation) != "random_wrap"
    )


def columns(x: Any) -> int:
    """The number of entries of an array for each position along its longest axis."""
    return x.size // max((1, *x.shape))


def is_index(x: Any) -> bool:
    """Whether an array has the dtype of indices, and not that of pixels or audio samples."""
    return x.dtype in (jnp.int32, jnp.int64)


def looked_up(program: Any, candidates: Collection[int]) -> set[int]:
    """Those of some arguments of a jaxpr, by their position, that it indexes or subtracts from constants."""
    given: list[Sources] = [
        frozenset([i]) if i in candidates else frozenset() if is_index(x) else None
        for i, x in enumerate(program.in_avals)
    ]
    tables: set[int] = set()
    for equation, sources in _uses(program, given):
        name = equation.primitive.name
        if name in ("gather", "sub") or (
            name in ("slice", "dynamic_slice")
            and equation.outvars[0].aval.size <= columns(equation.invars[0].aval)
        ):
            tables |= sources
    return tables


def _uses(program: Any, given: Sequence[Sources]) -> list[tuple[Any, frozenset[int]]]:
    """The equations whose first operand has sources, with them. Of a subtraction, both operands count."""
    uses = []

    def apply(equation: Any, operands: list[Sources]) -> list[Sources]:
        joined = None if None in operands else frozenset(i for x in operands for i in x or ())
        if operands and (sources := joined if name_of(equation) == "sub" else operands[0]):
            uses.append((equation, sources))
        inside = bodies(equation, operands) if any(operands) else []
        ends = [interpret(*body, apply, lambda *_: frozenset()) for body in inside]
        return ends[0] if ends and name_of(equation) == "jit" else [joined] * len(equation.outvars)

    interpret(program, given, apply, lambda *_: frozenset())
    return uses
