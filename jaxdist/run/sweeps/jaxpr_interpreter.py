"""The equations of a jaxpr without its constants, and their evaluation with other constants.

The equations may be those of a trainer on a mesh of one device. Its worker axis then has size one, so that
equations about this axis are left out.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal
from jax.extend.core.primitives import cond_p, remat_p, scan_p, while_p

from jaxdist.algorithms.optax_tools.jaxprs import scan_of
from jaxdist.keys import is_key


class Constant(NamedTuple):
    """The index of a constant in the list of all constants."""

    place: int


# A variable is the number of its value, in the order in which values are computed.
Operand = int | Constant


class Equation(NamedTuple):
    """An equation whose literals have been replaced by constants.

    Attributes:
      source: the equation of JAX.
      operands: its variables and constants.
      inner: the programs in its parameters, if they are evaluated here.
    """

    source: Any
    operands: tuple[Operand, ...]
    inner: tuple["Equations", ...]


class Equations(NamedTuple):
    """Equations without constants.

    Attributes:
      equations: in order.
      results: what the program returns.
    """

    equations: tuple[Equation, ...]
    results: tuple[Operand, ...]


def split_constants(
    jaxpr: Jaxpr, consts: Iterable[Any], constants: list[Any], lines: list[str]
) -> Equations:
    """Separates a jaxpr from its constants, which are appended to `constants`; `lines` describe the rest."""
    places: dict[Any, Operand] = {}

    def constant(value: Any, of: Any) -> Constant:
        extended = jnp.issubdtype(of.dtype, jax.dtypes.extended)
        constants.append(value if extended else _as_array(value, of.dtype))
        return Constant(len(constants) - 1)

    def operand(x: Any) -> Operand:
        return constant(x.val, x.aval) if isinstance(x, Literal) else places[x]

    for variable, value in zip(jaxpr.constvars, consts, strict=True):
        places[variable] = constant(value, variable.aval)
    places |= {variable: number for number, variable in enumerate(jaxpr.invars)}
    count = len(jaxpr.invars)
    lines.append(f"given {[_kind(x) for x in (*jaxpr.constvars, *jaxpr.invars)]}")
    equations = []
    for source in jaxpr.eqns:
        operands = tuple(map(operand, source.invars))
        kinds = [_kind(x) for x in (*source.invars, *source.outvars)]
        lines.append(f"{source.primitive.name} {operands} {kinds} {_options(source)}")
        inner = tuple(
            split_constants(part.jaxpr, part.consts, constants, lines) for part in _inside(source)
        )
        equations.append(Equation(source, operands, inner))
        for variable in source.outvars:
            places[variable] = count
            count += 1
    results = tuple(map(operand, jaxpr.outvars))
    lines.append(f"returns {results}")
    return Equations(tuple(equations), results)


def _as_array(value: Any, dtype: Any) -> Any:
    # NumPy is used because the type of a JAX array may name the worker axis.
    return np.asarray(value, dtype)


def _kind(x: Any) -> str:
    return f"{x.aval.dtype}{list(x.aval.shape)}" if hasattr(x.aval, "dtype") else str(x.aval)


def _inside(equation: Any) -> list[ClosedJaxpr]:
    """The nested jaxprs of an equation that `evaluate` interprets itself."""
    names = PROGRAMS.get(equation.primitive.name, ())
    parts: list[Any] = []
    for name in names:
        part = equation.params[name]
        parts += part if isinstance(part, tuple | list) else [part]
    return [part if isinstance(part, ClosedJaxpr) else ClosedJaxpr(part, ()) for part in parts]


def _options(equation: Any) -> list[str]:
    """Describes the parameters of an equation that matter when it is evaluated."""
    name, params = equation.primitive.name, equation.params
    if name in PROGRAMS:
        return [f"{option}={params.get(option)}" for option in OPTIONS.get(name, ())]
    return [
        f"{option}={_described(value)}"
        for option, value in sorted(params.items())
        if option not in SHARDINGS
    ]


def _described(value: Any) -> str:
    """A string that is equal for equal parameters. Functions appear with their address."""
    if isinstance(value, np.ndarray | jax.Array):
        return f"{value.dtype}{value.shape}{as_numpy(value).tobytes().hex()}"
    if isinstance(value, ClosedJaxpr) and value.consts:
        return f"{value} at {id(value)}"
    return repr(value)


def evaluate(program: Equations, constants: Sequence[Any], args: Iterable[Any]) -> list[Any]:
    """Evaluates a program with other constants."""
    values = [*args]

    def read(operand: Operand) -> Any:
        return constants[operand.place] if isinstance(operand, Constant) else values[operand]

    for equation in program.equations:
        operands = [*map(read, equation.operands)]
        values += _results(equation, constants, operands)
    return [*map(read, program.results)]


def _results(equation: Equation, constants: Sequence[Any], operands: list[Any]) -> list[Any]:
    source = equation.source
    primitive, params = source.primitive, source.params

    def inner(number: int) -> Callable[..., list[Any]]:
        return lambda *args: evaluate(equation.inner[number], constants, args)

    if primitive.name in OF_ONE_DEVICE:
        return operands
    if primitive.name == "axis_index":
        return [jnp.int32(0)]
    if primitive is scan_p:
        return scan_of(params, inner(0), operands)
    if primitive is while_p:
        return _repeated(params, inner(0), inner(1), operands)
    if primitive is cond_p:
        branches = [inner(number) for number in range(len(equation.inner))]
        return lax.switch(jnp.asarray(operands[0], jnp.int32), branches, *operands[1:])
    if primitive is remat_p and params["prevent_cse"] and params["differentiated"]:
        operands = [*lax.optimization_barrier(tuple(operands))]
    if equation.inner:
        return inner(0)(*operands)
    # The shardings name the worker axis.
    options = {name: None if name in SHARDINGS else value for name, value in params.items()}
    results = primitive.bind(*operands, **options)
    return [*results] if primitive.multiple_results else [results]


def _repeated(
    params: Any, test: Callable[..., Any], body: Callable[..., Any], operands: list[Any]
) -> list[Any]:
    of_test, of_body = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
    return lax.while_loop(
        lambda carry: test(*operands[:of_test], *carry)[0],
        lambda carry: body(*operands[of_test:of_body], *carry),
        operands[of_body:],
    )


# The parameters that hold programs, for the primitives whose programs are evaluated here.
PROGRAMS = {
    "jit": ("jaxpr",),
    "closed_call": ("call_jaxpr",),
    "eval_jaxpr": ("call_jaxpr",),  # the same in JAX 0.12
    "custom_jvp_call": ("call_jaxpr",),
    "custom_vjp_call": ("call_jaxpr",),
    # A `custom_vmap` call that is left after the workers were mapped has only operands that all workers
    # share.
    "custom_vmap_call": ("call",),
    "shard_map": ("jaxpr",),
    remat_p.name: ("jaxpr",),
    scan_p.name: ("jaxpr",),
    while_p.name: ("cond_jaxpr", "body_jaxpr"),
    cond_p.name: ("branches",),
}
OPTIONS = {
    scan_p.name: ("num_consts", "num_carry", "ft_in", "length", "reverse", "unroll"),
    while_p.name: ("cond_nconsts", "body_nconsts"),
}
# Equations that only constrain the sharding of a value.
OF_ONE_DEVICE = {"pvary", "reshard", "sharding_constraint"}
SHARDINGS = {"sharding", "out_sharding"}


def as_numpy(x: Any) -> np.ndarray:
    """Converts a constant to NumPy; a random key gives its key data."""
    key = isinstance(x, jax.Array) and is_key(x)
    with jax.ensure_compile_time_eval():  # The caller may itself be traced.
        return np.asarray(jax.random.key_data(x) if key else x)
