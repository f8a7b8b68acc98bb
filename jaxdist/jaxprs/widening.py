"""Evaluates a jaxpr on arrays whose dtype is wider than its types say, and rounds them as late as it can."""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, compress
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.jaxprs import Atom, Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.bodies import PLAIN_CALLS, can_replace_bodies, run_with_bodies
from jaxdist.jaxprs.editing import run_equation
from jaxdist.jaxprs.table import (
    KERNELS,
    OF_ANY_DTYPE,
    PLACEMENTS,
    count_scan_operands,
    get_primitive_name,
)
from jaxdist.jaxprs.traversal import interpret, list_nested_jaxprs, walk_equations

_PRODUCTS = ("dot_general", "ragged_dot", "conv_general_dilated", *KERNELS)


class Value(NamedTuple):
    """A value of a jaxpr.

    Attributes:
      array: it may be wider than the jaxpr says.
      is_wide: whether it is.
      is_constant: whether it depends on no input but indices.
      is_table: whether it is computed from an array in which the program looks up numbers.
    """

    array: Any
    is_wide: bool = False
    is_constant: bool = False
    is_table: bool = False


def run_wide(
    program: Jaxpr, arguments: Sequence[Value], *, multiplied: Iterable[Atom] = ()
) -> list[Value]:
    """The results of a jaxpr, of which the caller passes `multiplied` on to a matrix product.

    A wide array stays wide until it meets an array that is neither wide nor constant, and also then if no
    matrix product follows, as for a target. A difference is rounded only after it is taken. Single numbers
    are never rounded to 16 bits, so that a sum neither overflows nor loses its last terms.

    >>> program = jax.make_jaxpr(lambda x: (x - 256).astype(jnp.float32))(jnp.bfloat16(0))
    >>> run_wide(program, [Value(jnp.float32(257), is_wide=True)])[0].array.item()
    1.0
    """
    early = _find_sources_of_products(program, multiplied)

    def apply(equation: JaxprEqn, operands: list[Value]) -> list[Value]:
        name = get_primitive_name(equation)
        has_wide_operand = any(x.is_wide for x in operands)
        are_early = [id(x) in early for x in equation.outvars]
        is_late = not any(are_early)
        if can_replace_bodies(equation) and (
            has_wide_operand or _returns_narrow_number(equation) or _calls_narrowing(equation)
        ):
            return _enter(equation, operands, are_early)
        if name == "convert_element_type" and (
            has_wide_operand
            or _narrows_number(equation)
            or (is_late and _narrows_integers(equation))
        ):
            return [_convert(equation, operands[0])]
        if has_wide_operand and _stays_wide(equation, operands, is_late=is_late):
            return _apply_widely(equation, operands)
        if name == "sub" and _has_wide_array(equation, operands):
            (difference,) = _apply_widely(equation, operands)
            return [Value(round_to(difference, equation.outvars[0]))]

        results = run_equation(
            program, equation, [*map(round_to, operands, equation.invars, strict=True)]
        )
        is_constant = all(x.is_constant for x in operands)
        return [Value(x, is_constant=is_constant) for x in results]

    return interpret(program, arguments, apply, lambda x, _: Value(x, is_constant=True))


def _find_sources_of_products(program: Jaxpr, multiplied: Iterable[Atom]) -> set[int]:
    """The ids of the values on which a matrix product or a convolution depends."""
    sources = set(map(id, multiplied))
    for equation in reversed(program.eqns):
        is_source = any(id(x) in sources for x in equation.outvars)
        if is_source or _has_product(equation):
            sources.update(map(id, equation.invars))
    return sources


def _has_product(equation: JaxprEqn) -> bool:
    nested = (x for body in list_nested_jaxprs(equation) for x in walk_equations(body))
    return any(get_primitive_name(x).startswith(_PRODUCTS) for x in chain([equation], nested))


def round_to(value: Value, atom: Atom) -> Any:
    """The array of a value, in the dtype that the jaxpr gives it."""
    dtype = get_array_type(atom).dtype
    if not value.is_wide:
        return value.array
    is_integer = jnp.issubdtype(dtype, jnp.integer)
    return lax.convert_element_type(jnp.round(value.array) if is_integer else value.array, dtype)


def _is_half(atom: Atom) -> bool:
    return getattr(atom.aval, "dtype", None) in (jnp.bfloat16, jnp.float16)


def _narrows_number(equation: JaxprEqn) -> bool:
    if get_primitive_name(equation) != "convert_element_type" or not _is_half(equation.outvars[0]):
        return False
    operand = get_array_type(equation.invars[0])
    return operand.size == 1 and not operand.weak_type and operand.dtype.itemsize >= 4


def _narrows_integers(equation: JaxprEqn) -> bool:
    if get_primitive_name(equation) != "convert_element_type" or not _is_half(equation.outvars[0]):
        return False
    operand = get_array_type(equation.invars[0])
    return operand.dtype in (jnp.int32, jnp.int64) and not operand.weak_type


def has_narrow_number(program: Jaxpr) -> bool:
    """Whether a jaxpr rounds a single number, or integers, to 16 bits."""
    equations = walk_equations(program, _is_call)
    return any(_narrows_number(x) or _narrows_integers(x) for x in equations)


def _calls_narrowing(equation: JaxprEqn) -> bool:
    return _is_call(equation) and any(
        map(_narrows_integers, walk_equations(list_nested_jaxprs(equation)[0], _is_call))
    )


def _is_call(equation: JaxprEqn) -> bool:
    return get_primitive_name(equation) in (*PLAIN_CALLS, "remat2")


def _returns_narrow_number(equation: JaxprEqn) -> bool:
    returns_number = any(_is_half(x) and _is_number(x) for x in equation.outvars)
    return (
        returns_number and _is_call(equation) and has_narrow_number(list_nested_jaxprs(equation)[0])
    )


def _is_number(atom: Atom) -> bool:
    return get_array_type(atom).size == 1


def _convert(equation: JaxprEqn, operand: Value) -> Value:
    dtype = equation.params["new_dtype"]
    array = jnp.asarray(operand.array)
    if _is_half(equation.outvars[0]):
        wide = array if jnp.issubdtype(array.dtype, jnp.floating) else array.astype(jnp.float32)
        return operand._replace(array=wide, is_wide=True)
    was_integer = jnp.issubdtype(get_array_type(equation.invars[0]).dtype, jnp.integer)
    if was_integer and jnp.issubdtype(dtype, jnp.integer):
        return operand
    with equation.ctx.manager:
        return Value(equation.primitive.bind(array, **equation.params))


def _list_promoted(equation: JaxprEqn, operands: Sequence[Value]) -> list[int]:
    """The operands that have the same type as a wide one."""
    dtypes = [get_array_type(atom).dtype for atom in equation.invars]
    narrow = next(dtype for dtype, x in zip(dtypes, operands, strict=True) if x.is_wide)
    return [i for i, dtype in enumerate(dtypes) if dtype == narrow]


def _has_wide_array(equation: JaxprEqn, operands: Sequence[Value]) -> bool:
    pairs = zip(operands, equation.invars, strict=True)
    return any(x.is_wide and not _is_number(atom) for x, atom in pairs)


def _stays_wide(equation: JaxprEqn, operands: Sequence[Value], *, is_late: bool) -> bool:
    name = get_primitive_name(equation)
    promoted = _list_promoted(equation, operands)
    dtype = get_array_type(equation.invars[promoted[0]]).dtype
    if jnp.issubdtype(dtype, jnp.integer):  # These may be indices too.
        return name in OF_ANY_DTYPE - {"div", "gather", "dynamic_slice", "select_n"} or (
            name == "select_n" and 0 not in promoted
        )

    is_alone = all(operands[i].is_wide or operands[i].is_constant for i in promoted)
    if name == "dot_general":  # A product with a one-hot vector is a lookup.
        return is_alone and len(promoted) == 2 and any(x.is_table for x in operands)
    is_number = all(map(_is_number, equation.invars))
    # An array does not become wide by meeting a number.
    is_spread = _has_wide_array(equation, operands) or len(promoted) == 1
    is_kept = is_number or ((is_alone or is_late) and is_spread)
    return is_kept and name in OF_ANY_DTYPE | PLACEMENTS


def _apply_widely(equation: JaxprEqn, operands: Sequence[Value]) -> list[Value]:
    promoted = _list_promoted(equation, operands)
    narrow = get_array_type(equation.invars[promoted[0]]).dtype
    dtype = next(x.array.dtype for x in operands if x.is_wide)
    params = dict(equation.params)
    if get_primitive_name(equation) == "dot_general":
        params |= {"preferred_element_type": None, "precision": (lax.Precision.HIGHEST,) * 2}

    with equation.ctx.manager:
        arrays = [
            jnp.asarray(x.array, dtype) if i in promoted else round_to(x, atom)
            for i, (x, atom) in enumerate(zip(operands, equation.invars, strict=True))
        ]
        results = jax.tree.leaves(equation.primitive.bind(*arrays, **params))
    is_table = any(x.is_table for x in operands)
    values = []
    for array, atom in zip(results, equation.outvars, strict=True):
        if get_array_type(atom).dtype == narrow:
            values.append(Value(array, is_wide=True, is_table=is_table))
        else:
            values.append(Value(array))
    return values


def _enter(equation: JaxprEqn, operands: list[Value], are_early: list[bool]) -> list[Value]:
    """Passes wide operands into the bodies. Only a call can also return wide results."""
    name = get_primitive_name(equation)
    is_call = _is_call(equation)
    if name == "scan":
        constants, carried = count_scan_operands(equation.params)
        for i in range(constants, constants + carried):
            operands[i] = Value(round_to(operands[i], equation.invars[i]))
    inputs = operands[1:] if name == "cond" else operands
    described: list[Value] = []

    def run_body(_: int, body: Jaxpr, arrays: Sequence[Any], extras: Any) -> Any:
        # The next turn of a loop may multiply its results.
        multiplied = body.outvars if name == "scan" else compress(body.outvars, are_early)
        values = [*map(_with_array, inputs, arrays, strict=True)]
        results = run_wide(body, values, multiplied=multiplied)
        described[:] = results
        if is_call:
            return [x.array for x in results], {}
        return [*map(round_to, results, body.outvars, strict=True)], {}

    results, _ = run_with_bodies(equation, [x.array for x in operands], run_body, {}, {})
    make_value: Callable[..., Value] = _with_array if is_call else lambda _, array: Value(array)
    return [*map(make_value, described, results, strict=True)]


def _with_array(value: Value, array: Any) -> Value:
    return value._replace(array=array)
