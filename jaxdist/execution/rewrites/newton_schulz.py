"""Divides the Newton-Schulz iterations of `optax.contrib.muon` among the devices of a worker.

XLA would gather or sum every matrix in each iteration. While a step is traced, `marking` turns each call
of optax's function into one named equation, which computes the same. `distribute` then replaces these
equations. It sees all of them at once, so layers that are not stacked can go to different devices too.
"""

import contextlib
import inspect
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

from jaxdist.jaxprs import Literal, primitives
from jaxdist.jaxprs.editing import list_shapes, remove_dead_code, trace_equation
from jaxdist.utils import compat, patches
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
    if not get_abstract_mesh().auto_axes or (muon := compat.muon()) is None:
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
    call = _Call(function, structure, constants, (*map(np.shape, arrays),), get_abstract_mesh())
    # Small arrays are marked too, because `leafwise.by_layer` compares the jaxprs of two sizes.
    result = _marked(call)(*arrays)
    if not layout.is_split(x.size):
        return result
    given = inspect.signature(function).bind(x, *args, **kwargs).arguments
    matrix = (0, 1) if x.ndim == 2 else jax.tree.leaves(given["dimension_numbers"])
    names = layout.axes_by_dimension(layout.infer_spec(x.shape), x.ndim)
    if any(names):
        names = layout.axes_by_dimension(
            layout.complete_spec(x.shape, names, layout.axes()), x.ndim
        )
    _stacks[call] = stack = Stack(x.shape, (*names,), (*sorted(d % x.ndim for d in matrix),))
    _warn_of_large(stack, x.dtype.itemsize)
    return result


def _unmarked(call: _Call, *arrays: jax.Array) -> jax.Array:
    remaining = iter(arrays)
    leaves = [next(remaining) if x is None else x for x in call.constants]
    args, kwargs = jax.tree.unflatten(call.structure, leaves)
    return call.function(*args, **kwargs)


@cache
def _marked(call: _Call) -> Callable[..., jax.Array]:
    """The call as a function of its arrays, which is one equation of a jaxpr."""

    @jax.jit
    def newton_schulz(*arrays: jax.Array) -> jax.Array:
        return _unmarked(call, *arrays)

    return newton_schulz


def _warn_of_large(stack: Stack, itemsize: int) -> None:
    """Warns if what a device needs of one matrix is more than its share of all parameters."""
    sides = [stack.shape[d] for d in stack.matrix]
    needed = min(sides) ** 2 if _stays_split(stack, arrays=1) else math.prod(sides)
    share = sum(math.prod(shape) for shape, _ in scope.current().layouts) / layout.device_count()
    needed *= 3  # the matrix, its next iterate and their products
    if needed > share:
        layout.warn_if_replicated(
            f"Muon, for a matrix of shape {sides},",
            needed * itemsize,
            "if that is too much, leave it to Adam with muon_weight_dimension_numbers",
        )


def distribute(
    equations: Sequence[Any], otherwise: Callable[[Any], Any], rewrite: Rewrite
) -> list[Any]:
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
        for alike in _grouped([*adjacent]):
            result += _replacements(alike, rewrite) or map(otherwise, alike)
    return result


def _is_marked(equation: Any) -> bool:
    return equation.primitive is primitives.jit_p and equation.params["name"] == "newton_schulz"


def _grouped(equations: list[Any]) -> list[list[Any]]:
    """Groups the equations that differ only in their matrices, unless one needs the result of another."""
    results = {id(x) for equation in equations for x in equation.outvars}
    if any(id(x) in results for equation in equations for x in equation.invars):
        return [[equation] for equation in equations]
    groups = defaultdict(list)
    for equation in equations:
        others = [repr(x.val) if isinstance(x, Literal) else x for x in equation.invars[1:]]
        groups[id(equation.params["jaxpr"]), *others].append(equation)
    return [*groups.values()]


def _recognized(equation: Any) -> tuple[_Call, list[InAxes]] | None:
    """The call that an equation computes, and the `in_axes` of each `jax.vmap` around it, innermost first.

    A derivative or another transformation keeps the name of an equation, so the jaxprs are compared.
    """
    operands = list_shapes(equation.invars)
    for call in [*_stacks]:
        if call.mesh != get_abstract_mesh() or len(call.shapes) != len(operands):
            continue
        added = [x.ndim - len(shape) for x, shape in zip(operands, call.shapes, strict=True)]
        expected = [(*operands[0].shape[:n], *x) for n, x in zip(added, call.shapes, strict=True)]
        if expected != [x.shape for x in operands] or max(added) > added[0]:
            continue
        maps = [tuple(0 if n > d else None for n in added) for d in reversed(range(added[0]))]
        again = trace_equation(reduce(jax.vmap, maps, _marked(call)), *operands)
        if again and _text(again) == _text(equation):
            return call, maps
    return None


def _text(equation: Any) -> str:
    return str(remove_dead_code(equation.params["jaxpr"])[0])


def _replacements(alike: list[Any], rewrite: Rewrite) -> list[Any]:
    """An equation for each set of arrays whose matrices fill their rounds; none if the call is unknown."""
    if (recognized := _recognized(alike[0])) is None:
        return []
    call, maps = recognized
    plain, stack, (x, *others) = (
        partial(_unmarked, call),
        _stacks[call],
        list_shapes(alike[0].invars),
    )
    while maps and 0 not in maps[0][1:]:  # a map over the matrices alone makes the stack larger
        plain = jax.vmap(plain, maps.pop(0))
        stack = Stack(x.shape[len(maps) :], ((), *stack.names), (*(d + 1 for d in stack.matrix),))
    function = jax.jit(reduce(jax.vmap, maps, partial(_orthogonalize, rewrite(plain), stack)))
    size, result = stack.devices // math.gcd(stack.devices, stack.per_device), []
    for some in (alike[i : i + size] for i in range(0, len(alike), size)):
        made = trace_equation(function, [x] * len(some), *others)
        operands = [*(equation.invars[0] for equation in some), *some[0].invars[1:]]
        results = [equation.outvars[0] for equation in some]
        result.append(made.replace(invars=operands, outvars=results))
    return result


def _stays_split(stack: Stack, *, arrays: int) -> bool:
    """Whether matrices are so few and narrow that summing their Gram matrices sends the least."""
    short, *_, long = sorted(stack.shape[d] for d in stack.matrix)
    count = arrays * stack.per_device
    return len(stack.matrix) == 2 and count < stack.devices and ITERATIONS * count * short <= long


def _orthogonalize(
    function: Callable[..., jax.Array], stack: Stack, arrays: list[jax.Array], *others: jax.Array
) -> list[jax.Array]:
    """Calls optax's function for each array, in the layout that sends least."""
    during = [() if d in stack.matrix else names for d, names in enumerate(stack.names)]
    if _stays_split(stack, arrays=len(arrays)):
        long = max(stack.matrix, key=lambda d: stack.shape[d])
        during[long] = sum((stack.names[d] for d in stack.matrix if d != long), stack.names[long])
    elif len(arrays) * stack.per_device > 1:
        return map_matrices(function, stack, arrays, *others)
    # Otherwise every device computes the only matrix, so that no result has to be sent.

    def moved(x: jax.Array, source: Any, target: Any) -> jax.Array:
        x = lax.with_sharding_constraint(x, PartitionSpec(*source))
        return lax.with_sharding_constraint(x, PartitionSpec(*target))

    results = (function(moved(x, stack.names, during), *others) for x in arrays)
    return [moved(x, during, stack.names) for x in results]
