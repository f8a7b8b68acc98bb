"""Separates the equations of a jaxpr from its constants, and evaluates them with other constants.

The equations may be those of a trainer on a mesh of one device. Its worker axis then has size one, so that
equations about this axis are left out.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import Jaxpr

from jaxdist.jaxprs import Atom, JaxprEqn, get_array_type
from jaxdist.jaxprs.editing import run_scan
from jaxdist.jaxprs.table import (
    ANY_CALLS,
    CONTROL_FLOW,
    PLACEMENTS,
    count_scan_operands,
    get_primitive_name,
)
from jaxdist.jaxprs.traversal import interpret, list_bodies
from jaxdist.utils.keys import as_numpy


class Constant(NamedTuple):
    """The index of a constant in the list of all constants."""

    position: int


# A variable is the number of its value, in the order in which values are computed.
Operand = int | Constant


# `program(constants, *args)` returns the results of a jaxpr.
Program = Callable[..., list[Any]]
SHARDINGS = {"sharding", "out_sharding"}


class _Step(NamedTuple):
    """An equation, with the programs of its bodies, and with where its operands come from."""

    equation: JaxprEqn
    bodies: list[Program]
    operands: list[Operand]


def split_constants(program: Jaxpr, constants: list[Any], lines: list[str]) -> Program:
    """Separates a jaxpr from its constants, which are appended to `constants`; `lines` describe the rest."""
    numbers = itertools.count()
    steps: list[_Step] = []

    def record_constant(value: Any, aval: Any) -> Constant:
        # NumPy is used because the type of a JAX array may name the worker axis.
        is_extended = jnp.issubdtype(aval.dtype, jax.dtypes.extended)
        constants.append(value if is_extended else np.asarray(value, aval.dtype))
        return Constant(len(constants) - 1)

    def record_equation(equation: JaxprEqn, operands: list[Operand]) -> list[int]:
        types = [_describe_type(x) for x in (*equation.invars, *equation.outvars)]
        lines.append(
            f"{get_primitive_name(equation)} {operands} {types} {_describe_params(equation)}"
        )
        bodies = [
            split_constants(body, constants, lines) for body, _ in list_bodies(equation, operands)
        ]
        steps.append(_Step(equation, bodies, operands))
        return [next(numbers) for _ in equation.outvars]

    input_types = [_describe_type(x) for x in (*program.constvars, *program.invars)]
    lines.append(f"given {input_types}")
    arguments = [next(numbers) for _ in program.in_avals]
    results = interpret(program, arguments, record_equation, record_constant)
    lines.append(f"returns {results}")
    return partial(_run_steps, steps, results)


def _describe_params(equation: JaxprEqn) -> list[str]:
    """Describes the parameters of an equation that matter when it is evaluated."""
    name = get_primitive_name(equation)
    params = equation.params
    if name in ANY_CALLS or name in CONTROL_FLOW:
        keys = ("length", "reverse", "unroll", "cond_nconsts", "body_nconsts")
        descriptions = [str(params.get(key)) for key in keys]
        if name == "scan":
            descriptions.append(str(count_scan_operands(params)))
        return descriptions
    return [
        f"{key}={_describe_value(x)}" for key, x in sorted(params.items()) if key not in SHARDINGS
    ]


def _describe_type(atom: Atom) -> str:
    if not hasattr(atom.aval, "dtype"):
        return str(atom.aval)
    aval = get_array_type(atom)
    return f"{aval.dtype}{list(aval.shape)}"


def _describe_value(value: object) -> str:
    """A string that is equal for equal parameters. Functions appear with their address."""
    if isinstance(value, np.ndarray | jax.Array):
        return f"{value.dtype}{value.shape}{as_numpy(value).tobytes().hex()}"
    if isinstance(value, Jaxpr) and value.consts:
        return f"{value} at {id(value)}"
    return repr(value)


def _run_steps(
    steps: list[_Step], results: list[Operand], constants: Sequence[Any], *args: Any
) -> list[Any]:
    values = list(args)

    def read(operand: Operand) -> Any:
        return constants[operand.position] if isinstance(operand, Constant) else values[operand]

    for step in steps:
        bodies = [partial(body, constants) for body in step.bodies]
        values += _apply_equation(step.equation, bodies, [read(x) for x in step.operands])
    return [read(x) for x in results]


def _apply_equation(
    equation: JaxprEqn, bodies: Sequence[Callable[..., list[Any]]], operands: list[Any]
) -> list[Any]:
    name = get_primitive_name(equation)
    params = equation.params
    if name in PLACEMENTS:
        return operands
    if name == "axis_index":
        return [jnp.int32(0)]
    if name == "scan":
        return run_scan(params, bodies[0], operands)
    if name == "while":
        condition, body = bodies
        body_start = params["cond_nconsts"]
        carry_start = body_start + params["body_nconsts"]
        return lax.while_loop(
            lambda carry: condition(*operands[:body_start], *carry)[0],
            lambda carry: body(*operands[body_start:carry_start], *carry),
            operands[carry_start:],
        )
    if name == "cond":
        return lax.switch(jnp.asarray(operands[0], jnp.int32), bodies, *operands[1:])

    is_recomputation = params.get("prevent_cse") and params.get("differentiated")
    if is_recomputation:
        operands = list(lax.optimization_barrier(tuple(operands)))
    if bodies:
        return bodies[0](*operands)

    # The shardings name the worker axis.
    params = {key: None if key in SHARDINGS else value for key, value in params.items()}
    results = equation.primitive.bind(*operands, **params)
    return list(results) if equation.primitive.multiple_results else [results]
