"""Visits the equations of a jaxpr, and interprets them over any kind of value."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeGuard

import jax
from jax.extend.core import Jaxpr, Literal, jaxpr_as_fun

from jaxdist.jaxprs import Atom, JaxprEqn, Var
from jaxdist.jaxprs.table import ANY_CALLS, CONTROL_FLOW, find_hidden_body, get_primitive_name

# `apply(equation, operands)` computes what an interpreter knows about the results of an equation.
Apply = Callable[[JaxprEqn, list[Any]], Any]


def is_jaxpr(value: object) -> TypeGuard[Jaxpr]:
    """Whether a value is a jaxpr."""
    return isinstance(value, Jaxpr)


def is_literal(operand: Atom) -> bool:
    """Whether an operand of an equation is a constant, whose value is `operand.val`."""
    return isinstance(operand, Literal)


def list_nested_jaxprs(equation: JaxprEqn) -> list[Jaxpr]:
    """All jaxprs that an equation holds, whatever its primitive."""
    programs = []
    for param in (*equation.params.values(), find_hidden_body(equation)):
        values = param if isinstance(param, tuple | list) else [param]
        programs += filter(is_jaxpr, values)
    return programs


def list_bodies(equation: JaxprEqn, operands: Sequence[Any]) -> list[tuple[Jaxpr, Sequence[Any]]]:
    """The jaxprs of a call, a conditional or a loop, each with the operands that it gets first."""
    name = get_primitive_name(equation)
    params = equation.params
    if name == "while":
        # The operands are the constants of the condition, those of the body, and the carry.
        body_start = params["cond_nconsts"]
        carry_start = body_start + params["body_nconsts"]
        return [
            (params["cond_jaxpr"], [*operands[:body_start], *operands[carry_start:]]),
            (params["body_jaxpr"], operands[body_start:]),
        ]
    if name == "cond":
        # The first operand chooses the branch.
        return [(branch, operands[1:]) for branch in list_nested_jaxprs(equation)]
    if name in ANY_CALLS or name in CONTROL_FLOW:
        return [(body, operands) for body in list_nested_jaxprs(equation)]
    return []


def walk_equations(
    program: Jaxpr, enters: Callable[[JaxprEqn], object] | None = lambda _: True
) -> Iterator[JaxprEqn]:
    """The equations of a jaxpr, and those inside each one that it `enters`; None enters none."""
    for equation in program.eqns:
        yield equation
        if enters is not None and enters(equation):
            for body in list_nested_jaxprs(equation):
                yield from walk_equations(body, enters)


def interpret(
    program: Jaxpr, arguments: Iterable[Any], apply: Apply, constant: Callable[[Any, Any], Any]
) -> list[Any]:
    """Computes a value for each result of a jaxpr from a value for each of its arguments.

    `apply(equation, operands)` returns the values of an equation's results, and `constant(array, aval)` that
    of a constant or a literal.

    >>> text = lambda equation, operands: [f"{equation.primitive}({', '.join(operands)})"]
    >>> interpret(jax.make_jaxpr(lambda x: -x * 2)(1), ["x"], text, lambda x, _: str(int(x)))
    ['mul(neg(x), 2)']
    """
    values: dict[Var, Any] = {}
    for variable, array in zip(program.constvars, program.consts, strict=True):
        values[variable] = constant(array, variable.aval)
    values.update(zip(program.invars, arguments, strict=True))

    def read(atoms: Sequence[Atom]) -> list[Any]:
        return [constant(x.val, x.aval) if isinstance(x, Literal) else values[x] for x in atoms]

    for equation in program.eqns:
        results = apply(equation, read(equation.invars))
        values.update(zip(equation.outvars, results, strict=True))
    return read(program.outvars)


def propagate(
    program: Jaxpr,
    arguments: Iterable[Any],
    transfer: Apply,
    *,
    empty: Any,
    join: Callable[[Any], Any] | None = None,
) -> list[Any]:
    """Interprets a jaxpr whose constants are `empty`; `transfer` gives one value for all results.

    With `join(values)`, which combines branches, it goes once through each body of a call, a conditional
    or a loop.
    """

    def apply(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        bodies = list_bodies(equation, operands) if join else []
        if join is None or not bodies:
            return [transfer(equation, operands)] * len(equation.outvars)

        results_by_body = [run(body, inputs) for body, inputs in bodies]
        if get_primitive_name(equation) == "cond":
            return [join(alternatives) for alternatives in zip(*results_by_body, strict=True)]
        return results_by_body[-1]  # The condition of a loop comes before its body.

    def run(body: Jaxpr, inputs: Iterable[Any]) -> list[Any]:
        return interpret(body, inputs, apply, lambda *_: empty)

    return run(program, arguments)


def find_read_variables(program: Jaxpr) -> set[Var]:
    """The variables that a jaxpr passes to an equation or returns."""
    operands = (x for equation in program.eqns for x in equation.invars)
    return {x for x in (*operands, *program.outvars) if not isinstance(x, Literal)}


def index_readers(program: Jaxpr) -> dict[Var, list[JaxprEqn]]:
    """The equations of a jaxpr, by their first operand."""
    readers: dict[Var, list[JaxprEqn]] = {}
    for equation in program.eqns:
        if equation.invars and not isinstance(equation.invars[0], Literal):
            readers.setdefault(equation.invars[0], []).append(equation)
    return readers


def walk_constants(*programs: Jaxpr) -> Iterator[Any]:
    """The constants and literal operands of jaxprs, at any depth."""
    for program in programs:
        yield from program.consts
        for equation in program.eqns:
            yield from (x.val for x in equation.invars if isinstance(x, Literal))
            yield from walk_constants(*list_nested_jaxprs(equation))


def call_traced(program: Jaxpr, result: Any, *args: Any) -> Any:
    """Calls a jaxpr with the leaves of pytrees, and returns a pytree like `result`."""
    return call_flat(program, jax.tree.structure(result), *args)


def trace_flat(function: Callable[..., Any], *args: Any, **options: Any) -> tuple[Jaxpr, Any]:
    """`jax.make_jaxpr` with the structure of the result. JAX sees only leaves, which is much faster."""
    leaves, structure = jax.tree.flatten(args)
    structures = []

    def flat_function(*leaves: Any) -> list[Any]:
        results, result_structure = jax.tree.flatten(function(*structure.unflatten(leaves)))
        structures.append(result_structure)
        return results

    return jax.make_jaxpr(flat_function, **options)(*leaves), structures[0]


def call_flat(program: Jaxpr, structure: Any, *args: Any) -> Any:
    """Calls a result of `trace_flat`."""
    return structure.unflatten(jaxpr_as_fun(program)(*jax.tree.leaves(args)))


# The numbers of the inputs that a value is computed from. None means that it depends on an excluded input.
Sources = frozenset[int] | None


def find_uses(
    program: Jaxpr, arguments: Sequence[Sources]
) -> list[tuple[JaxprEqn, frozenset[int]]]:
    """The equations whose first operand has sources, with them. Of a subtraction, both operands count."""
    uses = []

    def apply(equation: JaxprEqn, operands: list[Sources]) -> list[Sources]:
        name = get_primitive_name(equation)
        all_sources = _join_sources(operands)
        if operands:
            sources = all_sources if name == "sub" else operands[0]
            if sources:
                uses.append((equation, sources))

        bodies = list_bodies(equation, operands) if any(operands) else []
        results_by_body = [run(body, inputs) for body, inputs in bodies]
        if results_by_body and name == "jit":
            return results_by_body[0]
        return [all_sources] * len(equation.outvars)

    def run(body: Jaxpr, inputs: Sequence[Sources]) -> list[Sources]:
        return interpret(body, inputs, apply, lambda *_: frozenset())

    run(program, arguments)
    return uses


def _join_sources(operands: Sequence[Sources]) -> Sources:
    if None in operands:
        return None
    return frozenset(index for sources in operands for index in sources or ())
