"""Counts the floating-point operations of a traced function, without compiling it."""

import math
from typing import Any

from jaxdist.audit.flops import products
from jaxdist.jaxprs.traversal import equations, nested

# JAX's name scope for what `jax.checkpoint` recomputes.
REPEATED = "rematted_computation"


def flops(traced: Any) -> int:
    """The floating-point operations of matrix products and convolutions; a multiply-add counts as two.

    The body of a scan counts once per iteration. Of a conditional, only the most expensive branch counts.
    The body of a `while` counts once, because its trip count is unknown. What `jax.checkpoint` computes again
    for a gradient does not count. `jd.audit.inspect` counts all operations in the compiled program instead.

    Args:
      traced: the result of `jax.make_jaxpr`.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> step = lambda x, w: (jnp.tanh(x @ w), None)
      >>> function = lambda x, ws: jax.lax.scan(step, x, ws)[0]
      >>> flops(jax.make_jaxpr(function)(jnp.ones((4, 8)), jnp.ones((3, 8, 8)))) == 3 * 2 * 4 * 8 * 8
      True
    """
    return sum(map(of_equation, equations(traced, None)))


def of_equation(equation: Any) -> int:
    """The `flops` of one equation, with all that it calls."""
    name, params = equation.primitive.name, equation.params
    if REPEATED in str(equation.source_info.name_stack):
        return 0
    if name in ("dot_general", "conv_general_dilated"):
        return of_product(equation)
    if name == "cond":
        return max(map(flops, params["branches"]))
    times = params["length"] if name == "scan" else 1
    return times * sum(map(flops, nested(equation)))


def of_product(equation: Any) -> int:
    """The FLOPs of a matrix product or a convolution. Products with padding do not count."""
    name, params = equation.primitive.name, equation.params
    if name == "dot_general":
        (contracted, _), _ = params["dimension_numbers"]
        left = equation.invars[0].aval.shape
        return 2 * equation.outvars[0].aval.size * math.prod(left[axis] for axis in contracted)
    inputs, kernel, output = (x.aval.shape for x in (*equation.invars, *equation.outvars))
    left, right, result = params["dimension_numbers"]
    count = 2 * output[result[0]] * output[result[1]] * kernel[right[1]]
    for i, (before, after) in enumerate(params["padding"]):
        window = {
            "stride": params["window_strides"][i],
            "lhs_dilate": params["lhs_dilation"][i],
            "rhs_dilate": params["rhs_dilation"][i],
            "pad": f"{before}_{after}",
        }
        count *= products(inputs[left[2 + i]], kernel[right[2 + i]], output[result[2 + i]], window)
    return count
