"""Counts the floating-point operations of a traced function, without compiling it."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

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
    return sum(map(count_equation_flops, equations(traced, None)))


def count_equation_flops(equation: Any) -> int:
    """The `flops` of one equation, with all that it calls."""
    name, params = equation.primitive.name, equation.params
    if REPEATED in str(equation.source_info.name_stack):
        return 0
    if name in ("dot_general", "conv_general_dilated"):
        return count_product_flops(equation)
    if name == "cond":
        return max(map(flops, params["branches"]))
    times = params["length"] if name == "scan" else 1
    return times * sum(map(flops, nested(equation)))


def count_product_flops(equation: Any) -> int:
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
        count *= count_products(
            inputs[left[2 + i]], kernel[right[2 + i]], output[result[2 + i]], window
        )
    return count


def count_products(length: int, taps: int, outputs: int, window: Mapping[str, Any]) -> int:
    """The number of multiplications of an input by a weight along one spatial dimension.

    Padding and the gaps of dilation do not count. This matters on TPUs, where XLA writes a batched matrix
    product as a convolution in which most products are with padding.

    >>> count_products(4, 3, 4, {"pad": "1_1"})  # twelve, minus one at each end
    10
    """
    stride, gap, apart = (int(window.get(x, 1)) for x in ("stride", "lhs_dilate", "rhs_dilate"))
    before = int(window.get("pad", "0_0").split("_")[0])
    reached = stride * np.arange(outputs)[:, None] + apart * np.arange(taps) - before
    return int(np.sum((reached >= 0) & (reached <= gap * (length - 1)) & (reached % gap == 0)))
