"""The equations of a jaxpr without its constants, and their evaluation with other constants.

The equations may be those of a trainer on a mesh of one device. Its worker axis then has size one, so that
equations about this axis are left out.
"""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr

from jaxdist.jaxprs.editing import scan_of
from jaxdist.jaxprs.table import ANY_CALLS, CONTROL_FLOW, PLACEMENTS, name_of, scan_sizes
from jaxdist.jaxprs.traversal import bodies, interpret
from jaxdist.utils.keys import as_numpy


class Constant(NamedTuple):
    """The index of a constant in the list of all constants."""

    place: int


# A variable is the number of its value, in the order in which values are computed.
Operand = int | Constant


# `program(constants, *args)` returns the results of a jaxpr.
Program = Callable[..., list[Any]]
SHARDINGS = {"sharding", "out_sharding"}


def split_constants(program: ClosedJaxpr, constants: list[Any], lines: list[str]) -> Program:
    """Separates a jaxpr from its constants, which are appended to `constants`; `lines` describe the rest."""
    numbers, steps = itertools.count(), []

    def constant(value: Any, aval: Any) -> Constant:
        # NumPy is used because the type of a JAX array may name the worker axis.
        is_extended = jnp.issubdtype(aval.dtype, jax.dtypes.extended)
        constants.append(value if is_extended else np.asarray(value, aval.dtype))
        return Constant(len(constants) - 1)

    def record(equation: Any, operands: list[Operand]) -> list[int]:
        kinds = [_kind(x) for x in (*equation.invars, *equation.outvars)]
        lines.append(f"{name_of(equation)} {operands} {kinds} {_options(equation)}")
        inner = [split_constants(x, constants, lines) for x, _ in bodies(equation, operands)]
        steps.append((equation, inner, operands))
        return [next(numbers) for _ in equation.outvars]

    lines.append(f"given {[_kind(x) for x in (*program.jaxpr.constvars, *program.jaxpr.invars)]}")
    results = interpret(program, [next(numbers) for _ in program.in_avals], record, constant)
    lines.append(f"returns {results}")
    return partial(_evaluate, steps, results)


def _options(equation: Any) -> list[str]:
    """Describes the parameters of an equation that matter when it is evaluated."""
    name, params = name_of(equation), equation.params
    if name in ANY_CALLS or name in CONTROL_FLOW:
        names = "length", "reverse", "unroll", "cond_nconsts", "body_nconsts"
        return [*map(str, map(params.get, names)), str(name == "scan" and scan_sizes(params))]
    return [f"{key}={_described(x)}" for key, x in sorted(params.items()) if key not in SHARDINGS]


def _kind(x: Any) -> str:
    return f"{x.aval.dtype}{list(x.aval.shape)}" if hasattr(x.aval, "dtype") else str(x.aval)


def _described(value: Any) -> str:
    """A string that is equal for equal parameters. Functions appear with their address."""
    if isinstance(value, np.ndarray | jax.Array):
        return f"{value.dtype}{value.shape}{as_numpy(value).tobytes().hex()}"
    if isinstance(value, ClosedJaxpr) and value.consts:
        return f"{value} at {id(value)}"
    return repr(value)


def _evaluate(steps: list[Any], results: list[Operand], constants: Any, *args: Any) -> list[Any]:
    values = [*args]

    def read(operand: Operand) -> Any:
        return constants[operand.place] if isinstance(operand, Constant) else values[operand]

    for equation, inner, operands in steps:
        values += _results(equation, [partial(x, constants) for x in inner], [*map(read, operands)])
    return [*map(read, results)]


def _results(equation: Any, inner: list[Any], operands: list[Any]) -> list[Any]:
    name, primitive, params = name_of(equation), equation.primitive, equation.params
    if name in PLACEMENTS:
        return operands
    if name == "axis_index":
        return [jnp.int32(0)]
    if name == "scan":
        return scan_of(params, inner[0], operands)
    if name == "while":
        tested, fixed = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
        return lax.while_loop(
            lambda carry: inner[0](*operands[:tested], *carry)[0],
            lambda carry: inner[1](*operands[tested:fixed], *carry),
            operands[fixed:],
        )
    if name == "cond":
        return lax.switch(jnp.asarray(operands[0], jnp.int32), inner, *operands[1:])
    if params.get("prevent_cse") and params.get("differentiated"):
        operands = [*lax.optimization_barrier(tuple(operands))]
    if inner:
        return inner[0](*operands)
    # The shardings name the worker axis.
    options = {name: None if name in SHARDINGS else value for name, value in params.items()}
    results = primitive.bind(*operands, **options)
    return [*results] if primitive.multiple_results else [results]
