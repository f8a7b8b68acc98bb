"""Visits the equations of a jaxpr, and interprets them over any kind of value."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal, jaxpr_as_fun

from jaxdist.jaxprs.table import ANY_CALLS, CONTROL_FLOW, hidden_body, name_of

Apply = Callable[[Any, list[Any]], Any]


def is_jaxpr(x: Any) -> bool:
    """Whether a value is a jaxpr, closed or not."""
    return isinstance(x, ClosedJaxpr | Jaxpr)


def is_literal(operand: Any) -> bool:
    """Whether an operand of an equation is a constant, whose value is `operand.val`."""
    return isinstance(operand, Literal)


def closed(program: Any) -> ClosedJaxpr:
    """A jaxpr with its constants. Before JAX 0.11 that is another type."""
    return program if isinstance(program, ClosedJaxpr) else ClosedJaxpr(program, ())


def nested(equation: Any) -> list[ClosedJaxpr]:
    """All jaxprs that an equation holds, whatever its primitive."""
    values = *equation.params.values(), hidden_body(equation)
    held = (x for value in values for x in (value if isinstance(value, tuple | list) else [value]))
    return [*map(closed, filter(is_jaxpr, held))]


def bodies(equation: Any, operands: Sequence[Any]) -> list[tuple[ClosedJaxpr, Sequence[Any]]]:
    """The jaxprs of a call, a conditional or a loop, each with the operands that it gets first."""
    name, params = name_of(equation), equation.params
    if name == "while":
        tested, fixed = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
        test = params["cond_jaxpr"], [*operands[:tested], *operands[fixed:]]
        return [test, (params["body_jaxpr"], operands[tested:])]
    inside = nested(equation) if name in ANY_CALLS or name in CONTROL_FLOW else []
    return [(body, operands[1:] if name == "cond" else operands) for body in inside]


def equations(program: Any, enters: Callable[[Any], Any] | None = lambda _: True) -> Iterator[Any]:
    """The equations of a jaxpr, and those inside each one that it `enters`; None enters none."""
    for equation in program.eqns:
        yield equation
        for inside in nested(equation) if enters and enters(equation) else ():
            yield from equations(inside, enters)


def interpret(
    program: Any, given: Iterable[Any], apply: Apply, constant: Callable[[Any, Any], Any]
) -> list[Any]:
    """Computes a value for each result of a jaxpr from a value for each of its arguments.

    `apply(equation, operands)` returns the values of an equation's results, and `constant(array, aval)` that
    of a constant or a literal.

    >>> text = lambda equation, operands: [f"{equation.primitive}({', '.join(operands)})"]
    >>> interpret(jax.make_jaxpr(lambda x: -x * 2)(1), ["x"], text, lambda x, _: str(int(x)))
    ['mul(neg(x), 2)']
    """
    jaxpr, consts = getattr(program, "jaxpr", program), getattr(program, "consts", ())
    known = {x: constant(value, x.aval) for x, value in zip(jaxpr.constvars, consts, strict=True)}
    known |= zip(jaxpr.invars, given, strict=True)

    def read(atoms: Sequence[Any]) -> list[Any]:
        return [constant(x.val, x.aval) if isinstance(x, Literal) else known[x] for x in atoms]

    for equation in jaxpr.eqns:
        known |= zip(equation.outvars, apply(equation, read(equation.invars)), strict=True)
    return read(jaxpr.outvars)


def propagate(
    program: Any, given: Iterable[Any], transfer: Apply, *, empty: Any, join: Any = None
) -> list[Any]:
    """Interprets a jaxpr whose constants are `empty`; `transfer` gives one value for all results.

    With `join(values)`, which combines branches, it goes once through the `bodies` of each equation.
    """

    def apply(equation: Any, operands: list[Any]) -> Any:
        inside = bodies(equation, operands) if join else []
        ends = [interpret(*body, apply, lambda *_: empty) for body in inside]
        if name_of(equation) == "cond" and ends:
            return map(join, zip(*ends, strict=True))
        return ends[-1] if ends else [transfer(equation, operands)] * len(equation.outvars)

    return interpret(program, given, apply, lambda *_: empty)


def variables_read(program: ClosedJaxpr) -> set[Any]:
    """The variables that a jaxpr passes to an equation or returns."""
    operands = (x for equation in program.eqns for x in equation.invars)
    return {x for x in (*operands, *program.jaxpr.outvars) if not isinstance(x, Literal)}


def constants_in(*programs: ClosedJaxpr) -> Iterator[Any]:
    """The constants and literal operands of jaxprs, at any depth."""
    for program in programs:
        yield from program.consts
        for equation in program.eqns:
            yield from (x.val for x in equation.invars if isinstance(x, Literal))
            yield from constants_in(*nested(equation))


def call_traced(program: ClosedJaxpr, result: Any, *args: Any) -> Any:
    """Calls a jaxpr with the leaves of pytrees, and returns a pytree like `result`."""
    return jax.tree.structure(result).unflatten(jaxpr_as_fun(program)(*jax.tree.leaves(args)))


# The numbers of the inputs that a value is computed from. None means that it depends on an excluded input.
Sources = frozenset[int] | None


def uses_of(program: Any, given: Sequence[Sources]) -> list[tuple[Any, frozenset[int]]]:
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
