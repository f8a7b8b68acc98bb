"""Slices, inlines and rebuilds jaxprs."""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import Jaxpr, Literal, jaxpr_as_fun

from jaxdist.jaxprs import Atom, JaxprEqn, Var, get_array_type, list_input_types
from jaxdist.jaxprs.table import (
    ANY_CALLS,
    CALLS,
    HOST_CALLS,
    count_scan_operands,
    get_primitive_name,
)
from jaxdist.jaxprs.traversal import interpret, is_jaxpr, list_nested_jaxprs
from jaxdist.utils import compat


class Cut(NamedTuple):
    """The slice of a jaxpr that computes some of its results.

    Attributes:
      program: the slice, which takes only the arguments that it reads.
      reads: the indices of these among the arguments of the whole jaxpr.
    """

    program: Jaxpr
    reads: list[int]

    def __call__(self, arguments: dict[int, jax.Array]) -> list[jax.Array]:
        """Evaluates the slice on arguments that are keyed by their index in the whole jaxpr."""
        results = jaxpr_as_fun(self.program)(*(arguments[i] for i in self.reads))
        # A result that is a constant comes back as a Python number.
        return [jnp.asarray(x) for x in results]


def replace_fields(program: Jaxpr, **fields: Any) -> Jaxpr:
    """A jaxpr with other arguments, results or equations."""
    debug_info = program.debug_info.with_unknown_names()
    return program.replace(**fields, debug_info=debug_info)


def expose_variables(
    program: Jaxpr, variables: Sequence[Var], results: Sequence[Atom] = ()
) -> Jaxpr:
    """A jaxpr that takes some variables last instead of computing them, and returns further results."""
    new_arguments = set(variables)
    return replace_fields(
        program,
        invars=[*program.invars, *variables],
        outvars=[*program.outvars, *results],
        eqns=[equation for equation in program.eqns if new_arguments.isdisjoint(equation.outvars)],
    )


def run_equation(program: Jaxpr, equation: JaxprEqn, operands: Sequence[Any]) -> list[Any]:
    """Evaluates one equation of a jaxpr, in the name scope and the context in which it was traced."""
    arguments = {
        atom: value
        for atom, value in zip(equation.invars, operands, strict=True)
        if not isinstance(atom, Literal)
    }
    debug_info = program.debug_info.with_unknown_names()
    jaxpr = Jaxpr([], list(arguments), equation.outvars, [equation], equation.effects, debug_info)
    return jaxpr_as_fun(jaxpr)(*arguments.values())


def run_with_operands(program: Jaxpr, equation: JaxprEqn, operands: Sequence[Any]) -> list[Any]:
    """`run_equation` with operands that may differ from its literals, or from each other."""
    variables: list[Atom] = [Var(atom.aval) for atom in equation.invars]
    return run_equation(program, equation.replace(invars=variables), operands)


def trace_equation(function: Callable[..., Any], *operands: Any) -> Any:
    """The equation to which a function is traced, such as a jitted one; None if there are several."""
    first, *others = jax.make_jaxpr(function)(*operands).eqns
    return None if others else first


def list_shapes(atoms: Sequence[Atom]) -> list[jax.ShapeDtypeStruct]:
    """The types of variables, without their shardings."""
    avals = map(get_array_type, atoms)
    return [jax.ShapeDtypeStruct(x.shape, x.dtype, weak_type=x.weak_type) for x in avals]


def list_types(program: Jaxpr) -> list[jax.ShapeDtypeStruct]:
    """The types of the arguments of a jaxpr, with their shardings."""
    return [
        jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding, weak_type=x.weak_type)
        for x in list_input_types(program)
    ]


def remove_dead_code(
    program: Jaxpr, wanted: Sequence[bool] | None = None
) -> tuple[Jaxpr, list[bool]]:
    """Dead code elimination: a jaxpr with only the wanted results, and which arguments it still takes.

    >>> program = jax.make_jaxpr(lambda x, y: (2 * x, x * y))(1.0, 2.0)
    >>> smaller, needed = remove_dead_code(program, [True, False])
    >>> len(program.eqns), len(smaller.eqns), needed
    (2, 1, [True, False])
    """
    if wanted is None:
        wanted = [True] * len(program.out_avals)
    dce_jaxpr = compat.dce_jaxpr()
    if dce_jaxpr is None:
        return _remove_dead_equations(program, wanted)
    jaxpr, needed = dce_jaxpr(program, list(wanted))
    return jaxpr.with_consts(program.consts), needed


def _remove_dead_equations(program: Jaxpr, wanted: Sequence[bool]) -> tuple[Jaxpr, list[bool]]:
    """Dead code elimination that looks inside of `jax.jit`, and keeps or drops other equations whole."""
    results = list(compress(program.outvars, wanted))
    live = {x for x in results if not isinstance(x, Literal)}
    equations = []
    for equation in reversed(program.eqns):
        if not equation.effects and live.isdisjoint(equation.outvars):
            continue
        if equation.primitive.name == "jit":
            equation = _remove_dead_results(equation, [x in live for x in equation.outvars])
        equations.append(equation)
        live.update(x for x in equation.invars if not isinstance(x, Literal))
    equations.reverse()

    needed = [x in live for x in program.invars]
    arguments = list(compress(program.invars, needed))
    return replace_fields(program, invars=arguments, outvars=results, eqns=equations), needed


def _remove_dead_results(equation: JaxprEqn, wanted: Sequence[bool]) -> JaxprEqn:
    """A call of `jax.jit` with only these results. optax has calls that span all leaves of a tree."""
    body, needed = remove_dead_code(equation.params["jaxpr"], wanted)
    params = {**equation.params, "jaxpr": body}
    for name in ("in_shardings", "in_layouts", "donated_invars"):
        params[name] = tuple(compress(params[name], needed))
    for name in ("out_shardings", "out_layouts"):
        params[name] = tuple(compress(params[name], wanted))
    return equation.replace(
        invars=list(compress(equation.invars, needed)),
        outvars=list(compress(equation.outvars, wanted)),
        params=params,
    )


def replace_equations(
    program: Jaxpr, change: Callable[[Sequence[JaxprEqn]], list[JaxprEqn]]
) -> Jaxpr:
    """Replaces the equations of a jaxpr by `change(equations)`."""
    return program.replace(eqns=change(program.eqns))


def map_equations(program: Any, change: Callable[[JaxprEqn], list[JaxprEqn]]) -> Any:
    """Replaces each equation of a jaxpr by a list, also inside of calls, scans and conditionals."""

    def map_param(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(map_param, value))
        return map_equations(value, change) if is_jaxpr(value) else value

    def enter(equation: JaxprEqn) -> JaxprEqn:
        if get_primitive_name(equation) not in {*ANY_CALLS, "scan", "cond"}:
            return equation
        return equation.replace(params={k: map_param(x) for k, x in equation.params.items()})

    return replace_equations(program, lambda block: [y for x in block for y in change(enter(x))])


def remove_prints(program: Jaxpr) -> Jaxpr:
    """A jaxpr without the callbacks that return nothing, which dead code elimination keeps."""

    def is_print(equation: JaxprEqn) -> bool:
        return get_primitive_name(equation) in HOST_CALLS and not equation.outvars

    if not program.effects:
        return program
    return map_equations(program, lambda x: [] if is_print(x) else [x])


def make_slicer(program: Jaxpr) -> Callable[[Sequence[int]], Cut]:
    """Returns `cut(results)`, which slices the jaxpr in time proportional to the slice, not to the whole."""
    producers = {x: index for index, equation in enumerate(program.eqns) for x in equation.outvars}
    positions = {x: index for index, x in enumerate(program.invars)}

    def cut(results: Sequence[int]) -> Cut:
        outvars = [program.outvars[index] for index in sorted(results)]
        needed_equations: set[int] = set()
        needed_arguments: set[int] = set()
        pending = list(outvars)
        while pending:
            atom = pending.pop()
            if isinstance(atom, Literal):
                continue
            if atom in positions:
                needed_arguments.add(positions[atom])
            elif atom in producers and producers[atom] not in needed_equations:
                needed_equations.add(producers[atom])
                pending += program.eqns[producers[atom]].invars

        reads = sorted(needed_arguments)
        sliced = replace_fields(
            program,
            invars=[program.invars[index] for index in reads],
            outvars=outvars,
            eqns=[program.eqns[index] for index in sorted(needed_equations)],
        )
        # A call in the slice may still compute results that only the rest of the jaxpr needs.
        sliced, is_read = remove_dead_code(sliced)
        return Cut(sliced, list(compress(reads, is_read)))

    return cut


def inline_calls(program: Jaxpr, is_chosen: Callable[[JaxprEqn], bool]) -> Jaxpr:
    """Inlines all calls of a jaxpr, and deduplicates equal operations on scalars.

    Conditionals for which `is_chosen(equation)` is true compute all their branches, and select the results.
    """
    # The operands are kept with each result, so that no other object gets their ids.
    scalar_results: dict[tuple[Any, ...], tuple[Any, list[Any]]] = {}

    def run(body: Jaxpr, *arguments: Any) -> list[Any]:
        return interpret(body, arguments, apply, lambda value, _: value)

    def apply(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        primitive = equation.primitive
        params = equation.params
        # `execution/rewrites/newton_schulz.py` finds the iterations of Muon by the name of their call.
        if get_primitive_name(equation) in CALLS and params.get("name") != "newton_schulz":
            return run(list_nested_jaxprs(equation)[0], *operands)
        if primitive.name == "cond" and is_chosen(equation):
            index, *inputs = operands
            branches = [run(branch, *inputs) for branch in params["branches"]]
            return [lax.select_n(index, *results) for results in zip(*branches, strict=True)]
        if primitive.multiple_results:
            return primitive.bind(*operands, **params)
        atoms = (*equation.invars, *equation.outvars)
        if equation.effects or any(get_array_type(x).shape for x in atoms):
            return [primitive.bind(*operands, **params)]

        key = _identify_operation(equation, operands)
        if key not in scalar_results:
            scalar_results[key] = (primitive.bind(*operands, **params), operands)
        result, _ = scalar_results[key]
        return [result]

    shapes = list_shapes(program.invars)
    return jax.make_jaxpr(lambda *arguments: run(program, *arguments))(*shapes)


def _identify_operation(equation: JaxprEqn, operands: Sequence[Any]) -> tuple[Any, ...]:
    """A key that is equal for the same operation on the same tracers and on equal literals."""
    identities = [
        (atom.aval, np.asarray(value).tobytes()) if isinstance(atom, Literal) else id(value)
        for atom, value in zip(equation.invars, operands, strict=True)
    ]
    return (equation.primitive, str(equation.params), *identities)


def run_scan(
    params: Mapping[str, Any], body: Callable[..., list[Any]], operands: Sequence[Any]
) -> list[Any]:
    """Runs a scan with these parameters and operands, but with another body."""
    constant_count, carry_count = count_scan_operands(params)
    constants = operands[:constant_count]
    initial_carry = list(operands[constant_count : constant_count + carry_count])
    stacked_inputs = list(operands[constant_count + carry_count :])

    def step(carry: list[Any], inputs: list[Any]) -> tuple[list[Any], list[Any]]:
        results = body(*constants, *carry, *inputs)
        return results[:carry_count], results[carry_count:]

    carry, stacked_outputs = lax.scan(
        step,
        initial_carry,
        stacked_inputs,
        length=params["length"],
        reverse=params["reverse"],
        unroll=params.get("unroll", 1),
    )
    return [*carry, *stacked_outputs]
