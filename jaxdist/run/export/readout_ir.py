"""Stores the readout of a checkpoint as a list of operations in JSON, which any version of JAX can run.

Programs of `jax.export` stay readable only for some months. The built-in readouts need no such program: they
select, average, sort and mask the arrays of a state.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.jaxprs.editing import run_scan
from jaxdist.jaxprs.table import ANY_CALLS, count_scan_operands, get_primitive_name
from jaxdist.jaxprs.traversal import close_jaxpr, interpret, is_jaxpr, list_nested_jaxprs
from jaxdist.utils.keys import is_key

# These primitives change only the type of an array, on a mesh of one device.
UNCHANGED = "pvary", "copy", "optimization_barrier", "stop_gradient", "random_wrap", "random_unwrap"
# For each supported primitive: the names of its options, and a function of its operands and these options.
STEPS: dict[str, tuple[tuple[str, ...], Callable[..., Any]]] = {
    "add": ((), jnp.add),
    "sub": ((), jnp.subtract),
    "mul": ((), jnp.multiply),
    "div": ((), lax.div),
    "slice": (("start_indices", "limit_indices", "strides"), lax.slice),
    "select_n": ((), lax.select_n),
    "dynamic_slice": (("slice_sizes",), lambda x, *rest: lax.dynamic_slice(x, rest[:-1], rest[-1])),
    "broadcast_in_dim": (("shape", "broadcast_dimensions"), lax.broadcast_in_dim),
    "lt": ((), jnp.less),
    "pow": ((), jnp.power),
    "squeeze": (("dimensions",), lax.squeeze),
    "convert_element_type": (("new_dtype",), lax.convert_element_type),
    "bitcast_convert_type": (("new_dtype",), lax.bitcast_convert_type),
    "reshape": (("new_sizes", "dimensions"), lax.reshape),
    "transpose": (("permutation",), lax.transpose),
    "rev": (("dimensions",), lax.rev),
    "pad": (("padding_config",), lax.pad),
    "iota": (("dtype", "shape", "dimension"), lax.broadcasted_iota),
    "integer_pow": (("y",), lax.integer_pow),
    "cumsum": (("axis", "reverse"), lax.cumsum),
    "split": (("sizes", "axis"), lax.split),
    "concatenate": (("dimension",), lambda *x: lax.concatenate(x[:-1], x[-1])),
    "stack": (("axis",), lambda *x: jnp.stack(x[:-1], x[-1])),
    "unstack": (("axis",), lambda x, axis: jnp.unstack(x, axis=axis)),
    "sort": (("dimension", "is_stable", "num_keys"), lambda *x: lax.sort(x[:-3], *x[-3:])),
    "top_k": (("k", "axis"), lambda x, k, axis: lax.top_k(x, k, axis=axis)),
    "argmax": (("axes", "index_dtype"), lambda x, axes, dtype: lax.argmax(x, axes[0], dtype)),
    "dynamic_update_slice": ((), lambda x, new, *start: lax.dynamic_update_slice(x, new, start)),
    "gather": (("dimension_numbers", "slice_sizes", "mode", "fill_value"), lambda *x: _gather(*x)),
    "scan": (("jaxpr", "length", "reverse"), lambda *x: _scan(x[:-5], *x[-5:])),
    "axis_index": ((), lambda: jnp.int32(0)),
    "constant": ((), lambda values, dtype, shape: jnp.asarray(values, dtype).reshape(shape)),
    "cond": (("branches",), lambda i, *x: lax.switch(i, [partial(_run, p) for p in x[-1]], x[:-1])),
    **{
        x: ((), getattr(lax, x))
        for x in ("eq", "ne", "le", "gt", "ge", "min", "max", "clamp", "rem")
    },
    **{x: ((), getattr(lax, x)) for x in ("abs", "neg", "sign", "sqrt", "floor", "is_finite")},
    **{
        f"shift_{x}": ((), getattr(lax, f"shift_{x}"))
        for x in ("left", "right_logical", "right_arithmetic")
    },
    **{x: ((), getattr(lax, f"bitwise_{x}")) for x in ("and", "or", "xor", "not")},
    **{
        f"reduce_{x}": (("axes",), getattr(lax, f"reduce_{x}"))
        for x in ("sum", "min", "max", "and", "or")
    },
}
# Larger constants would make the JSON slow to read.
MOST_CONSTANTS = 10_000


def to_operations(jaxpr: Any) -> dict[str, Any] | None:
    """Converts a jaxpr, closed or not, to JSON; None if it uses a primitive that is not in `STEPS`.

    An operand is the index of a value: first come the arguments, then the results of the operations. A
    scalar constant is a pair of its dtype and value.
    """
    try:
        return _operations(jaxpr)
    except KeyError:
        return None


def _operations(program: Any) -> dict[str, Any]:
    steps: list[Any] = []
    count = len(close_jaxpr(program).in_avals)

    def append(name: str, operands: list[Any], options: list[Any], results: int) -> range:
        nonlocal count
        steps.append([name, operands, options])
        count += results
        return range(count - results, count)

    def constant(value: Any, aval: Any) -> Any:
        if aval.size > MOST_CONSTANTS or is_key(aval):
            raise KeyError(aval)
        values, dtype = np.asarray(value).tolist(), str(aval.dtype)
        return (
            append("constant", [], [values, dtype, aval.shape], 1)[0]
            if aval.shape
            else [dtype, values]
        )

    def apply(equation: Any, operands: list[Any]) -> Sequence[Any]:
        if (name := get_primitive_name(equation)) in ANY_CALLS:
            return interpret(list_nested_jaxprs(equation)[0], operands, apply, constant)
        if name in UNCHANGED:
            return operands
        if any(is_key(x.aval) for x in equation.outvars):
            raise KeyError(name)  # The data of a key have one more axis.
        chosen = [_as_json(equation.params[option]) for option in STEPS[name][0]]
        chosen += count_scan_operands(equation.params) if name == "scan" else []
        return append(name, operands, chosen, len(equation.outvars))

    return {"results": interpret(program, range(count), apply, constant), "steps": steps}


def run_operations(program: Mapping[str, Any], arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Runs the operations on some arrays.

    >>> mean = {"results": [3], "steps": [["add", [0, 1], []], ["div", [2, ["float32", 2.0]], []]]}
    >>> [x.tolist() for x in run_operations(mean, [jnp.array([1.0, 2.0]), jnp.array([3.0, 4.0])])]
    [[2.0, 3.0]]
    """
    return jax.jit(partial(_run, program))([*arrays])


def _run(program: Mapping[str, Any], arrays: Sequence[jax.Array]) -> list[jax.Array]:
    values = [*arrays]

    def value(operand: Any) -> Any:
        if isinstance(operand, int):
            return values[operand]
        dtype, number = operand
        return jnp.asarray(number, dtype)

    for name, operands, options in program["steps"]:
        values += jax.tree.leaves(STEPS[name][1](*map(value, operands), *map(_as_tuples, options)))
    return [*map(value, program["results"])]


def _scan(x: Sequence[Any], body: Any, length: int, reverse: bool, fixed: int, carried: int) -> Any:
    options = {"num_consts": fixed, "num_carry": carried, "length": length, "reverse": reverse}
    return run_scan(options, lambda *given: _run(body, given), x)


def _gather(
    x: jax.Array, indices: jax.Array, numbers: Any, sizes: Any, mode: str, fill: Any
) -> jax.Array:
    kind = lax.GatherScatterMode[mode]
    return lax.gather(
        x, indices, lax.GatherDimensionNumbers(*numbers), sizes, mode=kind, fill_value=fill
    )


def _as_json(option: Any) -> Any:
    if isinstance(option, np.generic):
        return option.item()
    if option is None or isinstance(option, int | float):
        return option
    if isinstance(option, tuple | list):
        return [*map(_as_json, option)]
    if isinstance(option, lax.GatherScatterMode):
        return option.name
    return _operations(option) if is_jaxpr(option) else str(jnp.dtype(option))


def _as_tuples(option: Any) -> Any:
    return tuple(map(_as_tuples, option)) if isinstance(option, list) else option
