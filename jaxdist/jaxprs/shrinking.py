"""Derives the jaxpr of a function for a size at which it cannot be traced, from those for two larger sizes.

Four rewards cannot be reshaped into groups of eight. Such an equation becomes a *stand-in*, which returns
zeros, so whoever evaluates the jaxpr has to replace all that is computed from it.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.jaxprs import Atom, Jaxpr, JaxprEqn, Literal, Var, get_array_type, jaxpr_as_fun
from jaxdist.jaxprs.editing import list_shapes, replace_fields, run_with_operands, trace_equation
from jaxdist.jaxprs.pairing import STAND_IN, name_operation
from jaxdist.jaxprs.questions import JAX_FOLDER
from jaxdist.jaxprs.table import HOST_CALLS, KERNELS, get_primitive_name, is_known
from jaxdist.jaxprs.traversal import is_jaxpr, list_bodies


class CannotShrink(Exception):
    """Two traces differ in more than their sizes, or a size would be no whole number."""


def shrink_program(program: Jaxpr, double: Jaxpr, divisor: int) -> Jaxpr:
    """The jaxpr for `1 / divisor` of the size of `program`; `double` is that for twice its size.

    >>> def center(x):
    ...     return (x.reshape(-1, 4) - x.reshape(-1, 4).mean(1, keepdims=True)).ravel() * x
    >>> shrunk = shrink_program(*(jax.make_jaxpr(center)(jnp.ones(n)) for n in (4, 8)), 2)
    >>> shrunk.out_avals[0].shape, shrunk.eqns[0].params["name"], shrunk.eqns[-1].primitive
    ((2,), 'stand-in for reshape', mul)
    """
    if [*map(name_operation, program.eqns)] != [*map(name_operation, double.eqns)]:
        raise CannotShrink
    variables: dict[Var, Var] = {}
    missing: set[Var] = set()  # These would have a fraction of a row.

    def shrink_atom(atom: Atom, other: Atom) -> Any:
        if isinstance(atom, Literal) and isinstance(other, Literal):
            return Literal(_shrink_number(atom.val, other.val, divisor), atom.aval)
        if isinstance(atom, Literal):
            raise CannotShrink
        if atom not in variables:
            aval = get_array_type(atom)
            try:
                shape = _shrink_param(aval.shape, get_array_type(other).shape, divisor)
                variables[atom] = Var(aval.update(shape=shape))
            except CannotShrink:
                variables[atom] = Var(aval)
                missing.add(variables[atom])
        return variables[atom]

    def shrink_atoms(atoms: Sequence[Atom], others: Sequence[Atom]) -> list[Any]:
        if len(atoms) != len(others):
            raise CannotShrink
        return [*map(shrink_atom, atoms, others, strict=True)]

    def has_missing(atoms: Sequence[Atom]) -> bool:
        return any(isinstance(x, Var) and x in missing for x in atoms)

    constvars = shrink_atoms(program.constvars, double.constvars)
    invars = shrink_atoms(program.invars, double.invars)
    equations = []
    for equation, other in zip(program.eqns, double.eqns, strict=True):
        operands = shrink_atoms(equation.invars, other.invars)
        results = shrink_atoms(equation.outvars, other.outvars)
        shrunk = equation.replace(invars=operands, outvars=results)
        try:
            if has_missing([*operands, *results]):
                raise CannotShrink
            equations.append(_shrink_equation(program, equation, other, shrunk, divisor))
        except CannotShrink:
            equations.append(_make_stand_in(shrunk))

    outvars = shrink_atoms(program.outvars, double.outvars)
    if has_missing([*invars, *outvars]):
        raise CannotShrink
    consts = [*map(_cut_like, program.consts, constvars, strict=True)]
    fields = {"constvars": constvars, "invars": invars, "outvars": outvars, "eqns": equations}
    return replace_fields(program, **fields, consts=consts)


def _shrink_equation(
    program: Jaxpr, equation: JaxprEqn, double: JaxprEqn, shrunk: JaxprEqn, divisor: int
) -> JaxprEqn:
    """`shrunk` has the new variables, and still the parameters of `equation`."""
    atoms = [[*x.invars, *x.outvars] for x in (equation, shrunk)]
    name = get_primitive_name(equation)
    if equation.primitive.name == "custom_jvp_call" and _is_of_jax(equation):
        return _shrink_derivative(program, equation, double, shrunk, divisor)
    if name.startswith((*KERNELS, "custom_")) or name in HOST_CALLS or not is_known(equation):
        is_same = list_shapes(atoms[0]) == list_shapes(atoms[1])
        return shrunk if is_same else _repeat_rows(program, equation, shrunk)

    params = {k: _shrink_param(x, double.params[k], divisor) for k, x in equation.params.items()}
    axes = jax.tree.leaves([params.get("axes"), params.get("axis_name")])
    names_axis = any(isinstance(x, str) for x in axes)  # It has types only inside its `shard_map`.
    if not (names_axis or list_bodies(equation, equation.invars)):
        try:
            with equation.ctx.manager:
                avals, _ = equation.primitive.abstract_eval(
                    *(x.aval for x in shrunk.invars), **params
                )
        except Exception as error:  # A primitive may reject a shape in any way.
            raise CannotShrink from error
        if [x.shape for x in jax.tree.leaves(avals)] != [
            x.shape for x in list_shapes(shrunk.outvars)
        ]:
            raise CannotShrink
    return shrunk.replace(params=params)


def _is_of_jax(equation: JaxprEqn) -> bool:
    return str(equation.params["call_jaxpr"].debug_info.func_filename).startswith(JAX_FOLDER)


def _shrink_derivative(
    program: Jaxpr, equation: JaxprEqn, double: JaxprEqn, shrunk: JaxprEqn, divisor: int
) -> JaxprEqn:
    """JAX's own rules, such as that of `logsumexp`, have the same equations for any size."""
    body = shrink_program(equation.params["call_jaxpr"], double.params["call_jaxpr"], divisor)
    real = [
        i
        for i, x in enumerate(list_shapes(equation.invars))
        if jnp.issubdtype(x.dtype, jnp.inexact)
    ]

    def trace_rule(call: JaxprEqn) -> Jaxpr:
        def differentiate(primals: list[Any], tangents: dict[int, Any]) -> Any:
            def run(moved: dict[int, Any]) -> list[Any]:
                return run_with_operands(
                    program, call, [moved.get(i, x) for i, x in enumerate(primals)]
                )

            return jax.jvp(run, [{i: primals[i] for i in real}], [tangents])

        shapes = list_shapes(call.invars)
        return jax.make_jaxpr(differentiate)(shapes, {i: shapes[i] for i in real})

    def apply_rule(primals: Sequence[Any], tangents: Sequence[Any]) -> tuple[list[Any], list[Any]]:
        with equation.ctx.manager:
            rule = shrink_program(trace_rule(equation), trace_rule(double), divisor)
        results = jaxpr_as_fun(rule)(*primals, *(tangents[i] for i in real))
        return results[: len(equation.outvars)], results[len(equation.outvars) :]

    function = jax.custom_jvp(lambda *operands: jaxpr_as_fun(body)(*operands))
    function.defjvp(apply_rule)
    with equation.ctx.manager:
        params = trace_equation(function, *list_shapes(shrunk.invars)).params
    return shrunk.replace(params={**params, "call_jaxpr": body})


def _shrink_param(value: Any, double: Any, divisor: int) -> Any:
    if is_jaxpr(value):
        return shrink_program(value, double, divisor)
    if type(value) is tuple and len(value) == len(double):
        return tuple(_shrink_param(x, y, divisor) for x, y in zip(value, double, strict=True))
    if not isinstance(value, int | np.integer) or value == double:
        return value
    growth = int(double - value)
    if growth % divisor:
        raise CannotShrink
    return value - growth + growth // divisor


def _shrink_number(value: Any, double: Any, divisor: int) -> Any:
    """A constant is taken for a power of the size. Only the metrics of a single part depend on that."""
    number, other = np.asarray(value), np.asarray(double)
    if number.ndim or number == other or not (number.dtype.kind in "ifV" and number * other > 0):
        return value
    power = math.log2(float(other) / float(number))
    return np.asarray(float(number) / divisor**power).astype(number.dtype)


def _cut_like(array: Any, variable: Var) -> Any:
    shape = get_array_type(variable).shape
    if np.shape(array) == shape:
        return array
    return np.asarray(array)[tuple(map(slice, shape))]


def _repeat_rows(program: Jaxpr, equation: JaxprEqn, shrunk: JaxprEqn) -> JaxprEqn:
    """A kernel or a custom derivative keeps its shapes, so it gets copies of the rows."""
    shapes = [x.shape for x in list_shapes(shrunk.outvars)]
    if shapes == [x.shape for x in list_shapes(equation.outvars)]:
        raise CannotShrink

    def repeat_rows(*operands: jax.Array) -> list[jax.Array]:
        repeated = []
        for x, wanted in zip(operands, list_shapes(equation.invars), strict=True):
            copies = [
                new // old if old else 1 for new, old in zip(wanted.shape, x.shape, strict=True)
            ]
            repeated.append(x if x.shape == wanted.shape else jnp.tile(x, copies))
        results = run_with_operands(program, equation, repeated)
        return [x[tuple(map(slice, shape))] for x, shape in zip(results, shapes, strict=True)]

    return _call_in_place(shrunk, jax.checkpoint(repeat_rows))


def _make_stand_in(equation: JaxprEqn) -> JaxprEqn:
    def stand_in(*_: jax.Array) -> list[jax.Array]:
        return [jnp.zeros(x.shape, x.dtype) for x in list_shapes(equation.outvars)]

    stand_in.__name__ = f"{STAND_IN}{name_operation(equation)}"
    return _call_in_place(equation, stand_in)


def _call_in_place(equation: JaxprEqn, function: Callable[..., Any]) -> JaxprEqn:
    with equation.ctx.manager:
        call = trace_equation(jax.jit(function, keep_unused=True), *list_shapes(equation.invars))
    return call.replace(
        invars=equation.invars, outvars=equation.outvars, source_info=equation.source_info
    )
