"""Evaluates a jaxpr, and replaces or collects some operands of its equations, at any depth."""

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import ShapedArray

from jaxdist.jaxprs import Atom, Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.bodies import list_stacked_axes, run_with_bodies
from jaxdist.jaxprs.editing import run_equation, run_with_operands
from jaxdist.jaxprs.traversal import interpret, list_nested_jaxprs

# Where an operand is: the indices of an equation and of its body for each level, and then those of an
# equation and of its operand. The results of a jaxpr are the operands of the equation `RESULTS`.
Tap = tuple[int, ...]
RESULTS = -1
Tapped = tuple[list[Any], dict[Tap, jax.Array]]
# `enter(equation, place, operands, run)` evaluates an equation that has taps inside. `run(operands, given)`
# does so in the usual way, with further replacements.
Enter = Callable[[JaxprEqn, Tap, list[Any], Callable[..., Tapped]], Tapped]


def _give_type(x: jax.Array, aval: ShapedArray) -> jax.Array:
    if not aval.sharding.mesh.explicit_axes:
        return x
    with jax.sharding.use_abstract_mesh(aval.sharding.mesh):
        return jax.sharding.reshard(x, aval.sharding.spec)


def get_tapped_type(program: Jaxpr, tap: Tap) -> ShapedArray:
    """The type of the operand at a tap, where it is used."""
    index, position, *inner = tap
    if inner:
        return get_tapped_type(list_nested_jaxprs(program.eqns[index])[position], tuple(inner))
    atoms = program.outvars if index == RESULTS else program.eqns[index].invars
    return get_array_type(atoms[position])


def get_tapped_shape(program: Jaxpr, tap: Tap) -> jax.ShapeDtypeStruct:
    """The shape in which `run_tapped` takes or returns the operand at a tap."""
    aval = get_tapped_type(program, tap)
    leading = []
    for index, number in zip(tap[:-2:2], tap[1:-2:2], strict=True):
        leading += list_stacked_axes(program.eqns[index], aval)
        program = list_nested_jaxprs(program.eqns[index])[number]
    return jax.ShapeDtypeStruct((*leading, *aval.shape), aval.dtype)


def run_tapped(
    program: Jaxpr,
    arguments: Sequence[Any],
    given: Mapping[Tap, Any],
    wanted: Collection[Tap],
    *,
    enter: Enter = lambda equation, place, operands, run: run(operands, {}),
) -> Tapped:
    """The results of a jaxpr with the `given` operands, and the `wanted` operands before that replacement.

    An operand inside a scan or a `shard_map` has a leading axis for each of these; see `run_with_bodies`.

    >>> program = jax.make_jaxpr(lambda x: jnp.sin(x) * x)(1.0)
    >>> (result,), found = run_tapped(program, [2.0], {(1, 0): jnp.float32(5)}, [(1, 1)])
    >>> float(result), float(found[1, 1])
    (10.0, 2.0)
    """

    def run(body: Jaxpr, path: Tap, inputs: Sequence[Any], given: Mapping[Tap, Any]) -> Tapped:
        taps = [tap for tap in {*given, *wanted} if tap[: len(path)] == path != tap]
        tapped_equations = {tap[len(path)] for tap in taps}
        indices = itertools.count()
        found = {}

        def tap_operands(place: Tap, atoms: Sequence[Atom], operands: list[Any]) -> None:
            for position, atom in enumerate(atoms):
                tap = (*place, position)
                if tap in wanted:
                    found[tap] = jnp.asarray(operands[position], get_array_type(atom).dtype)
                if tap in given:
                    operands[position] = _give_type(given[tap], get_array_type(atom))

        def apply(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            place = (*path, next(indices))
            if place[-1] not in tapped_equations:
                return run_equation(body, equation, operands)

            tap_operands(place, equation.invars, operands)
            inner = [tap for tap in taps if tap[: len(place)] == place and tap[len(place) + 1 :]]
            if not inner:
                return run_with_operands(body, equation, operands)

            def run_body(number: int, nested: Jaxpr, inputs: Any, given: Any) -> Tapped:
                return run(nested, (*place, number), inputs, given)

            def run_bodies(operands: list[Any], further: Mapping[Tap, Any]) -> Tapped:
                extras = {tap: given[tap] for tap in inner if tap in given} | {**further}
                types = {x: get_tapped_type(program, x) for x in inner}
                return run_with_bodies(equation, operands, run_body, extras, types)

            results, found_inside = enter(equation, place, operands, run_bodies)
            found.update(found_inside)
            return results

        results = interpret(body, inputs, apply, lambda value, _: value)
        tap_operands((*path, RESULTS), body.outvars, results)
        return results, found

    return run(program, (), arguments, given)
