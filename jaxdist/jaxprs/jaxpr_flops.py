"""Counts the floating-point operations of a traced function, without compiling it."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.traversal import list_nested_jaxprs, walk_equations

# JAX's name scope for what `jax.checkpoint` recomputes.
REPEATED = "rematted_computation"


def flops(traced: Jaxpr) -> int:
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
    return sum(map(count_equation_flops, walk_equations(traced, None)))


def count_equation_flops(equation: JaxprEqn) -> int:
    """The `flops` of one equation, with all that it calls."""
    name = equation.primitive.name
    if REPEATED in str(equation.source_info.name_stack):
        return 0
    if name in ("dot_general", "conv_general_dilated"):
        return count_product_flops(equation)
    if name == "cond":
        return max(map(flops, equation.params["branches"]))
    iterations = equation.params["length"] if name == "scan" else 1
    return iterations * sum(map(flops, list_nested_jaxprs(equation)))


def count_product_flops(equation: JaxprEqn) -> int:
    """The FLOPs of a matrix product or a convolution. Products with padding do not count."""
    params = equation.params
    inputs, kernel = (get_array_type(x).shape for x in equation.invars)
    output = get_array_type(equation.outvars[0]).shape
    if equation.primitive.name == "dot_general":
        (contracted, _), _ = params["dimension_numbers"]
        return 2 * math.prod(output) * math.prod(inputs[axis] for axis in contracted)

    # The axes begin with examples and channels, and those of a kernel with outputs and inputs.
    input_axes, kernel_axes, output_axes = params["dimension_numbers"]
    count = 2 * output[output_axes[0]] * output[output_axes[1]] * kernel[kernel_axes[1]]
    for i, (before, after) in enumerate(params["padding"]):
        window = {
            "stride": params["window_strides"][i],
            "lhs_dilate": params["lhs_dilation"][i],
            "rhs_dilate": params["rhs_dilation"][i],
            "pad": f"{before}_{after}",
        }
        count *= count_products(
            inputs[input_axes[2 + i]],
            kernel[kernel_axes[2 + i]],
            output[output_axes[2 + i]],
            window,
        )
    return count


def count_products(length: int, taps: int, outputs: int, window: Mapping[str, Any]) -> int:
    """The number of multiplications of an input by a weight along one spatial dimension.

    Padding and the gaps of dilation do not count. This matters on TPUs, where XLA writes a batched matrix
    product as a convolution in which most products are with padding.

    >>> count_products(4, 3, 4, {"pad": "1_1"})  # twelve, minus one at each end
    10
    """
    stride = int(window.get("stride", 1))
    input_dilation = int(window.get("lhs_dilate", 1))
    kernel_dilation = int(window.get("rhs_dilate", 1))
    padding = int(window.get("pad", "0_0").split("_")[0])

    # These are the positions in the dilated input that each tap reads for each output.
    positions = stride * np.arange(outputs)[:, None] + kernel_dilation * np.arange(taps) - padding
    is_inside = (positions >= 0) & (positions <= input_dilation * (length - 1))
    return int(np.sum(is_inside & (positions % input_dilation == 0)))
