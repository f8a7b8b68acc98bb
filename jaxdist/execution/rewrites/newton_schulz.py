"""Divides the Newton-Schulz iterations of `optax.contrib.muon` among the devices of a worker.

XLA would gather or sum every matrix in each iteration. While a step is traced, `marking` turns each call
of optax's function into one named equation, which computes the same. `distribute` then replaces these
equations. It sees all of them at once, so layers that are not stacked can go to different devices too.
"""

import contextlib
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial, reduce
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.sharding import AbstractMesh, PartitionSpec, get_abstract_mesh

from jaxdist.jaxprs import JaxprEqn, Literal, primitives
from jaxdist.jaxprs.editing import list_shapes, remove_dead_code, trace_equation
from jaxdist.utils import compat, patches
from jaxdist.utils.annotations import read_signature
from jaxdist.worker import layout, scope
from jaxdist.worker.whole_matrices import Stack, map_matrices

# Optax's default. It only decides which of two ways sends less.
ITERATIONS = 5

InAxes = tuple[int | None, ...]
Rewrite = Callable[[Callable[..., Any]], Callable[..., Any]]


class _Call(NamedTuple):
    """A call of optax's function, without the values of its arrays.

    Attributes:
      function: optax's function.
      structure: the tree of its arguments.
      constants: the leaves of that tree, with None for each array.
      shapes: the shapes of the arrays. The first one holds the matrices.
      mesh: the mesh of the step.
    """

    function: Callable[..., jax.Array]
    structure: Any
    constants: tuple[Any, ...]
    shapes: tuple[tuple[int, ...], ...]
    mesh: AbstractMesh


# This outlives a trace, because JAX does not trace an optimizer under `jax.jit` a second time.
_stacks: dict[_Call, Stack] = {}


@contextlib.contextmanager
def marking() -> Iterator[None]:
    """Marks the Newton-Schulz iterations that are traced inside, if a worker has several devices."""
    muon = compat.muon() if get_abstract_mesh().auto_axes else None
    if muon is None:
        yield
        return
    with patches.replaced(muon, "orthogonalize_via_newton_schulz", _mark):
        yield


@patches.wrapper
def _mark(function: Callable[..., jax.Array], x: jax.Array, *args: Any, **kwargs: Any) -> jax.Array:
    if not layout.axes():
        return function(x, *args, **kwargs)

    leaves, structure = jax.tree.flatten(((x, *args), kwargs))
    arrays = [leaf for leaf in leaves if isinstance(leaf, jax.Array | np.ndarray)]
    constants = tuple(None if isinstance(leaf, jax.Array | np.ndarray) else leaf for leaf in leaves)
    shapes = tuple(np.shape(array) for array in arrays)
    call = _Call(function, structure, constants, shapes, get_abstract_mesh())
    # Small arrays are marked too, because `leafwise.by_layer` compares the jaxprs of two sizes.
    result = _make_marked_function(call)(*arrays)
    if not layout.is_split(x.size):
        return result

    arguments = read_signature(function).bind(x, *args, **kwargs).arguments
    matrix_dimensions = (0, 1) if x.ndim == 2 else jax.tree.leaves(arguments["dimension_numbers"])
    stack = _describe_stack(x, matrix_dimensions)
    _stacks[call] = stack
    _warn_of_large(stack, x.dtype.itemsize)
    return result


def _describe_stack(x: jax.Array, matrix_dimensions: Sequence[int]) -> Stack:
    """How the matrices in an array lie on the devices of a worker."""
    names = layout.axes_by_dimension(layout.infer_spec(x.shape), x.ndim)
    if any(names):
        spec = layout.complete_spec(x.shape, names, layout.axes())
        names = layout.axes_by_dimension(spec, x.ndim)
    return Stack(x.shape, tuple(names), tuple(sorted(d % x.ndim for d in matrix_dimensions)))


def _call_optax(call: _Call, *arrays: jax.Array) -> jax.Array:
    remaining = iter(arrays)
    leaves = [next(remaining) if x is None else x for x in call.constants]
    args, kwargs = jax.tree.unflatten(call.structure, leaves)
    return call.function(*args, **kwargs)


@cache
def _make_marked_function(call: _Call) -> Callable[..., jax.Array]:
    """The call as a function of its arrays, which is one equation of a jaxpr."""

    @jax.jit
    def newton_schulz(*arrays: jax.Array) -> jax.Array:
        return _call_optax(call, *arrays)

    return newton_schulz


def _warn_of_large(stack: Stack, itemsize: int) -> None:
    """Warns if what a device needs of one matrix is more than its share of all parameters."""
    sides = [stack.shape[d] for d in stack.matrix]
    elements = min(sides) ** 2 if _stays_split(stack, arrays=1) else math.prod(sides)
    needed = 3 * elements  # A device holds the matrix, its next iterate and their products.
    share = sum(math.prod(shape) for shape, _ in scope.current().layouts) / layout.device_count()
    if needed > share:
        layout.warn_if_replicated(
            f"Muon, for a matrix of shape {sides},",
            needed * itemsize,
            "if that is too much, leave it to Adam with muon_weight_dimension_numbers",
        )


def distribute(
    equations: Sequence[JaxprEqn], otherwise: Callable[[JaxprEqn], JaxprEqn], rewrite: Rewrite
) -> list[JaxprEqn]:
    """Replaces the marked equations of a jaxpr.

    Args:
      equations: all of its equations.
      otherwise: applies the other rewrites to an equation that stays.
      rewrite: applies them to a function.
    """
    result = []
    for is_marked, adjacent in itertools.groupby(equations, _is_marked):
        if not is_marked:
            result += map(otherwise, adjacent)
            continue
        for group in _group_equations(list(adjacent)):
            result += _replace_group(group, rewrite) or map(otherwise, group)
    return result


def _is_marked(equation: JaxprEqn) -> bool:
    return equation.primitive is primitives.jit_p and equation.params["name"] == "newton_schulz"


def _group_equations(equations: list[JaxprEqn]) -> list[list[JaxprEqn]]:
    """Groups the equations that differ only in their matrices, unless one needs the result of another."""
    results = {id(x) for equation in equations for x in equation.outvars}
    if any(id(x) in results for equation in equations for x in equation.invars):
        return [[equation] for equation in equations]
    groups = defaultdict(list)
    for equation in equations:
        others = [repr(x.val) if isinstance(x, Literal) else x for x in equation.invars[1:]]
        groups[id(equation.params["jaxpr"]), *others].append(equation)
    return [*groups.values()]


def _recognize_call(equation: JaxprEqn) -> tuple[_Call, list[InAxes]] | None:
    """The call that an equation computes, and the `in_axes` of each `jax.vmap` around it, innermost first.

    A derivative or another transformation keeps the name of an equation, so the jaxprs are compared.
    """
    operands = list_shapes(equation.invars)
    for call in list(_stacks):
        if call.mesh != get_abstract_mesh() or len(call.shapes) != len(operands):
            continue
        maps = _infer_maps(operands, call.shapes)
        if maps is None:
            continue
        expected = trace_equation(reduce(jax.vmap, maps, _make_marked_function(call)), *operands)
        if expected and _format_body(expected) == _format_body(equation):
            return call, maps
    return None


def _infer_maps(
    operands: Sequence[jax.ShapeDtypeStruct], shapes: Sequence[tuple[int, ...]]
) -> list[InAxes] | None:
    """The `in_axes` of the maps that give some shapes the leading axes of these operands; None if none do."""
    added_ranks = [x.ndim - len(shape) for x, shape in zip(operands, shapes, strict=True)]
    leading_shape = operands[0].shape
    mapped_shapes = [
        (*leading_shape[:rank], *shape) for rank, shape in zip(added_ranks, shapes, strict=True)
    ]
    if mapped_shapes != [x.shape for x in operands] or max(added_ranks) > added_ranks[0]:
        return None
    return [
        tuple(0 if rank > depth else None for rank in added_ranks)
        for depth in reversed(range(added_ranks[0]))
    ]


def _format_body(equation: JaxprEqn) -> str:
    body, _ = remove_dead_code(equation.params["jaxpr"])
    return str(body)


def _replace_group(group: list[JaxprEqn], rewrite: Rewrite) -> list[JaxprEqn]:
    """An equation for each set of arrays whose matrices fill their rounds; none if the call is unknown."""
    recognized = _recognize_call(group[0])
    if recognized is None:
        return []
    call, maps = recognized
    x, *others = list_shapes(group[0].invars)

    iterate = partial(_call_optax, call)
    stack = _stacks[call]
    # A map over the matrices alone makes the stack larger.
    while maps and 0 not in maps[0][1:]:
        iterate = jax.vmap(iterate, maps.pop(0))
        matrix_dimensions = tuple(d + 1 for d in stack.matrix)
        stack = Stack(x.shape[len(maps) :], ((), *stack.names), matrix_dimensions)
    function = jax.jit(reduce(jax.vmap, maps, partial(_orthogonalize, rewrite(iterate), stack)))

    # So many arrays together have the same number of matrices for every device.
    array_count = stack.devices // math.gcd(stack.devices, stack.per_device)
    replacements = []
    for start in range(0, len(group), array_count):
        equations = group[start : start + array_count]
        replacement = trace_equation(function, [x] * len(equations), *others)
        operands = [*(equation.invars[0] for equation in equations), *equations[0].invars[1:]]
        results = [equation.outvars[0] for equation in equations]
        replacements.append(replacement.replace(invars=operands, outvars=results))
    return replacements


def _stays_split(stack: Stack, *, arrays: int) -> bool:
    """Whether matrices are so few and narrow that summing their Gram matrices sends the least."""
    short, *_, long = sorted(stack.shape[d] for d in stack.matrix)
    count = arrays * stack.per_device
    return len(stack.matrix) == 2 and count < stack.devices and ITERATIONS * count * short <= long


def _orthogonalize(
    function: Callable[..., jax.Array], stack: Stack, arrays: list[jax.Array], *others: jax.Array
) -> list[jax.Array]:
    """Calls optax's function for each array, in the layout that sends least."""
    working_names = [() if d in stack.matrix else names for d, names in enumerate(stack.names)]
    if _stays_split(stack, arrays=len(arrays)):
        # All mesh axes of the matrix split its long side.
        long = max(stack.matrix, key=lambda d: stack.shape[d])
        other_names = [name for d in stack.matrix if d != long for name in stack.names[d]]
        working_names[long] = (*stack.names[long], *other_names)
    elif len(arrays) * stack.per_device > 1:
        return map_matrices(function, stack, arrays, *others)
    # Otherwise every device computes the only matrix, so that no result has to be sent.

    results = []
    for x in arrays:
        result = function(_reshard(x, stack.names, working_names), *others)
        results.append(_reshard(result, working_names, stack.names))
    return results


def _reshard(
    x: jax.Array, source: Sequence[tuple[str, ...]], target: Sequence[tuple[str, ...]]
) -> jax.Array:
    x = lax.with_sharding_constraint(x, PartitionSpec(*source))
    return lax.with_sharding_constraint(x, PartitionSpec(*target))
