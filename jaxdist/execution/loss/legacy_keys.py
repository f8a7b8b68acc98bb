"""Gives each worker its own random numbers from a `jax.random.PRNGKey` that the loss carries.

Such a key is an array of integers, so the state cannot tell it from a counter. The step flips some bits
before the loss, and flips them back afterwards. Workers then also differ after a resize, and in stored runs.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.execution.loss.model_calls import Inputs, Weights
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.jaxprs.table import DRAWS, get_primitive_name
from jaxdist.jaxprs.traversal import Sources, find_uses, list_nested_jaxprs, walk_equations
from jaxdist.utils import keys
from jaxdist.utils.keys import is_key, may_be_raw_key


def masks(loss: Callable[..., Any], weights: Weights, inputs: Inputs) -> dict[int, jax.Array]:
    """The bits that this worker flips in each such key, by its index in the model; worker 0 flips none."""
    assert inputs.layout is not None, "only a split model has mutable arrays"
    with worker.forbid_communication():
        program = jax.make_jaxpr(lambda *x: loss(*x))(weights, inputs, keys.key(0))

    arrays = inputs.layout.mutable.arrays(inputs.mutable)
    index = worker.global_index()
    key = jax.random.fold_in(keys.key(0), index)
    return {
        i: jnp.where(index == 0, 0, jax.random.bits(key, arrays[i].shape, jnp.uint32))
        for i, is_certain in legacy_keys(program, weights, inputs).items()
        if is_certain
    }


def flip_bits(arrays: Mapping[int, Any], bits: Mapping[int, jax.Array]) -> dict[int, Any]:
    """The mutable arrays with the bits of `masks` flipped."""
    return {i: x ^ bits[i] if i in bits else x for i, x in arrays.items()}


def legacy_keys(program: Any, weights: Weights, inputs: Inputs) -> dict[int, bool]:
    """The mutable arrays from which all workers would draw the same, and whether that is certainly unwanted.

    It is if the array is only used as a key, the loss replaces it, and nothing else that it draws differs
    between workers. Otherwise it may be a counter, or workers may share these numbers on purpose.
    """
    layout = inputs.layout
    if layout is None:
        return {}

    # None marks an argument that differs between workers, and {i} one that may be the legacy key i.
    arguments: list[Sources] = [frozenset()] * len(jax.tree.leaves(weights))
    arguments += [None] * len(jax.tree.leaves(inputs.batch))
    positions = {}
    for i, x in layout.mutable.arrays(inputs.mutable).items():
        positions[i] = len(arguments)
        if is_key(x):
            arguments.append(None)
        elif may_be_raw_key(x):
            arguments.append(frozenset([i]))
        else:
            arguments.append(frozenset())
    arguments += [frozenset()] * (len(program.in_avals) - len(arguments) - 1)
    arguments.append(None)  # The key of the loss is last.
    if not any(arguments):
        return {}

    differing = [frozenset([0]) if sources is None else frozenset() for sources in arguments]
    has_others = bool(find_drawn_sources(program, differing))
    returned = _find_returned_sources(program, arguments)
    return {
        i: not has_others and i in returned and _is_only_wrapped(program, positions[i])
        for i in sorted(find_drawn_sources(program, arguments))
    }


def find_drawn_sources(program: Any, arguments: Sequence[Sources]) -> set[int]:
    """The sources of the keys from which a jaxpr draws random numbers."""
    uses = find_uses(program, arguments)
    return {i for x, sources in uses if get_primitive_name(x) in DRAWS for i in sources}


def _find_returned_sources(program: Any, arguments: Sequence[Sources]) -> set[int]:
    """The sources that a result with the type of a key depends on."""
    _, needed = remove_dead_code(program, [*map(may_be_raw_key, program.out_avals)])
    return {i for sources in compress(arguments, needed) for i in sources or ()}


def _is_only_wrapped(program: Any, position: int) -> bool:
    """Whether an argument is neither returned as it is, nor read as anything but a key."""
    variable = program.invars[position]
    if any(x is variable for x in program.outvars):
        return False

    for equation in walk_equations(program, None):
        name = get_primitive_name(equation)
        for i, operand in enumerate(equation.invars):
            if operand is not variable or name == "random_wrap":
                continue
            if name not in ("jit", "scan") or not _is_only_wrapped(
                list_nested_jaxprs(equation)[0], i
            ):
                return False
    return True
