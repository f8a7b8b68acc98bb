"""Lets workers and microbatches draw different numbers from a key that the loss carries in the model's state.

Such a key is one that the loss advances, as Keras does with the seeds of its dropout layers. The loss draws
from it combined with its own key, while the stored key advances as in plain JAX.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.algorithms.features.partition import xor_keys
from jaxdist.execution.loss.legacy_keys import find_drawn_sources, legacy_keys
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type, jaxpr_as_fun
from jaxdist.jaxprs.editing import make_slicer
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import Sources, propagate, walk_equations
from jaxdist.utils.annotations import wraps
from jaxdist.utils.keys import is_key, may_be_raw_key

# Keras advances a seed by adding to it.
ADVANCES = {"random_split", "random_fold_in", "add"}

Loss = Callable[[Weights, Inputs, jax.Array], Any]


def vary_carried_keys(loss: Loss, *, has_workers: bool, has_microbatches: bool) -> Loss:
    """A loss that draws other numbers from its carried keys in each part of a batch."""
    if not (has_workers or has_microbatches):
        return loss

    @wraps(loss)
    def varied_loss(weights: Weights, inputs: Inputs, key: jax.Array) -> Any:
        positions = locate_keys(weights, inputs)
        arguments = jax.tree.leaves((weights, inputs, key))
        if not has_microbatches:  # Each worker has its own typed keys already.
            positions = {i: x for i, x in positions.items() if not is_key(arguments[x])}
        if not positions:
            return loss(weights, inputs, key)

        program, result = jax.make_jaxpr(lambda *x: loss(*x), return_shape=True)(
            weights, inputs, key
        )
        updates = locate_advanced_keys(program, result, positions)
        repeated = _find_repeated_keys(program, {i: positions[i] for i in updates})
        if not has_microbatches:
            is_flipped = legacy_keys(program, weights, inputs)
            if all(is_flipped.get(i) for i in repeated):
                repeated = []

        varied = list(arguments)
        for i in repeated:
            varied[positions[i]] = _combine_keys(arguments[positions[i]], key)
        results = list(jaxpr_as_fun(program)(*varied))

        cut = make_slicer(program)
        for i in repeated:
            (results[updates[i]],) = cut([updates[i]])(dict(enumerate(arguments)))
        return jax.tree.structure(result).unflatten(results)

    return varied_loss


def locate_keys(weights: Weights, inputs: Inputs) -> dict[int, int]:
    """The position among the arguments of the loss of each mutable array that may be a key, by its index."""
    layout = inputs.layout
    if layout is None:
        return {}
    leaves, structure = jax.tree.flatten((weights, inputs))
    _, numbered = structure.unflatten(range(len(leaves)))
    return {
        i: position
        for i, position in layout.mutable.arrays(numbered.mutable).items()
        if not layout.entries[i].is_stream
        and (is_key(leaves[position]) or may_be_raw_key(leaves[position]))
    }


def locate_advanced_keys(program: Jaxpr, result: Any, positions: dict[int, int]) -> dict[int, int]:
    """The position among the results of the loss of each of these keys that it advances."""
    match jax.tree.structure(result).unflatten(range(len(program.out_avals))):
        case _, dict(aux):
            updates = aux.get(UPDATED, {})
        case _:  # The checks of the loss reject this result.
            return {}

    cut = make_slicer(program)
    advanced = {}
    for i in positions.keys() & updates.keys():
        equations = walk_equations(cut([updates[i]]).program)
        if not ADVANCES.isdisjoint(map(get_primitive_name, equations)):
            advanced[i] = updates[i]
    return advanced


def _find_repeated_keys(program: Jaxpr, positions: dict[int, int]) -> list[int]:
    """The keys from which the loss draws without its own key, and that it uses for nothing else."""
    sources: list[Sources] = [frozenset()] * len(program.in_avals)
    sources[-1] = None  # The key of the loss is last.
    for i, position in positions.items():
        sources[position] = frozenset([i])
    drawn = find_drawn_sources(program, sources)
    return [i for i in sorted(drawn) if not _is_read_as_numbers(program, positions[i])]


def _is_read_as_numbers(program: Jaxpr, position: int) -> bool:
    """Whether an argument of uint32 enters a value of another type, other than through a key."""
    readers = []

    def follow(equation: JaxprEqn, operands: Sequence[bool]) -> bool:
        if not any(operands):
            return False
        results = [get_array_type(x) for x in equation.outvars]
        if all(map(is_key, results)):
            return False
        if any(is_key(x) or x.dtype != jnp.uint32 for x in results):
            readers.append(equation)
        return True

    marks = [i == position and not is_key(x) for i, x in enumerate(program.in_avals)]
    propagate(program, marks, follow, empty=False, join=any)
    return bool(readers)


def _combine_keys(carried: jax.Array, key: jax.Array) -> jax.Array:
    bits = jax.random.bits(key, dtype=jnp.uint32)
    return xor_keys(carried, bits) if is_key(carried) else carried ^ bits
