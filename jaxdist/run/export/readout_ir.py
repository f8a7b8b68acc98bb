"""Stores the readout of a checkpoint as a list of operations in JSON, which any version of JAX can run.

Programs of `jax.export` stay readable only for some months or years. Most readouts select an array of the
state or average it over the workers, and need no such program.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import Jaxpr, Literal

# These primitives are inlined, which is valid because the mesh has one device.
CALLS = ("jit", "shard_map")
# These primitives change only the type of an array on such a mesh.
UNCHANGED = ("pvary", "pcast")
# For each supported primitive: the names of its options, and a function of its operands and these options.
STEPS: dict[str, tuple[tuple[str, ...], Callable[..., jax.Array]]] = {
    "add": ((), jnp.add),
    "sub": ((), jnp.subtract),
    "mul": ((), jnp.multiply),
    "div": ((), jnp.divide),
    "slice": (("start_indices", "limit_indices", "strides"), lax.slice),
    "select_n": ((), lax.select_n),
    "dynamic_slice": (("slice_sizes",), lambda x, *rest: lax.dynamic_slice(x, rest[:-1], rest[-1])),
    "broadcast_in_dim": (("shape", "broadcast_dimensions"), lax.broadcast_in_dim),
    "lt": ((), jnp.less),
    "pow": ((), jnp.power),
    "squeeze": (("dimensions",), lax.squeeze),
    "convert_element_type": (("new_dtype",), lax.convert_element_type),
}


def to_operations(jaxpr: Jaxpr) -> dict[str, Any] | None:
    """Converts a jaxpr to operations in JSON; None if it uses a primitive that is not in `STEPS`.

    An operand is the index of a value: first come the arguments, then the results of the operations. A
    constant is a pair of its dtype and value.
    """
    steps: list[Any] = []
    count = len(jaxpr.invars)

    def results_of(jaxpr: Jaxpr, given: Sequence[Any]) -> list[Any]:
        values: dict[Any, Any] = dict(zip(jaxpr.invars, given, strict=True))

        def operand(x: Any) -> Any:
            if not isinstance(x, Literal):
                return values[x]
            aval: Any = x.aval
            return [str(aval.dtype), np.asarray(x.val).item()]

        for equation in jaxpr.eqns:
            operands, options = [*map(operand, equation.invars)], equation.params
            if equation.primitive.name in CALLS:
                inner = options["jaxpr"]  # A closed-over constant causes a KeyError, and so None.
                made = results_of(getattr(inner, "jaxpr", inner), operands)
            elif equation.primitive.name in UNCHANGED:
                made = operands
            else:
                name = equation.primitive.name
                chosen = [_as_json(options[option]) for option in STEPS[name][0]]
                steps.append([name, operands, chosen])
                made = [count + len(steps) - 1]
            values |= dict(zip(equation.outvars, made, strict=True))
        return [*map(operand, jaxpr.outvars)]

    try:
        return {"results": results_of(jaxpr, range(count)), "steps": steps}
    except KeyError:
        return None


def run_operations(program: Mapping[str, Any], arrays: Sequence[jax.Array]) -> list[jax.Array]:
    """Runs the operations on some arrays.

    >>> mean = {"results": [3], "steps": [["add", [0, 1], []], ["div", [2, ["float32", 2.0]], []]]}
    >>> [x.tolist() for x in run_operations(mean, [jnp.array([1.0, 2.0]), jnp.array([3.0, 4.0])])]
    [[2.0, 3.0]]
    """

    @jax.jit
    def take(arrays: list[jax.Array]) -> list[jax.Array]:
        values = [*arrays]

        def value(operand: Any) -> Any:
            if isinstance(operand, int):
                return values[operand]
            dtype, number = operand
            return jnp.asarray(number, dtype)

        for name, operands, options in program["steps"]:
            values.append(STEPS[name][1](*map(value, operands), *options))
        return [*map(value, program["results"])]

    return take([*arrays])


def _as_json(option: Any) -> Any:
    if option is None or isinstance(option, tuple):
        return option and tuple(map(int, option))
    return str(jnp.dtype(option))
