"""Gives convolutions on CPUs the form for which XLA has fast code: one kernel, and the channels last.

`jax.vmap` makes groups of the kernels of several workers, and inside a loop XLA leaves the order of the axes
as the gradient has it. Both then run in plain loops. Where the padding is negative, XLA on CPU reads out of
bounds.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import custom_vmap

from jaxdist.execution.rewrites.rewriter import Replacement
from jaxdist.jaxprs import primitives


def rewrite_convolution(
    lanes: int, params: dict[str, Any], *_: jax.ShapeDtypeStruct
) -> Replacement:
    """The rule that puts the channels last, and convolves with the kernel of one worker at a time."""
    axes = params["dimension_numbers"]
    if params["batch_group_count"] > 1:
        group_param = "batch_group_count"
        grouped_axis = axes.lhs_spec[0]
    else:
        group_param = "feature_group_count"
        grouped_axis = axes.lhs_spec[1]
    parts = lanes if params[group_param] % lanes == 0 else 1
    part_params = {**params, group_param: params[group_param] // parts}
    convolve_part = partial(_convolve_channels_last, part_params)

    # A sweep maps the step over its runs after this rewrite.
    @custom_vmap
    def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
        return convolve_part(x, kernel)

    @convolve.def_vmap
    def _(_size: int, batched: list[bool], x: jax.Array, kernel: jax.Array):
        if all(batched):
            return lax.map(lambda pair: convolve(*pair), (x, kernel)), True
        # With one operand for all, it is a convolution of more examples or channels, which is fast.
        in_axes = [0 if is_batched else None for is_batched in batched]
        return jax.vmap(convolve_part, in_axes)(x, kernel), True

    def convolve_parts(x: jax.Array, kernel: jax.Array) -> jax.Array:
        if parts == 1:
            return convolve(x, kernel)
        inputs = _stack_parts(x, grouped_axis, parts)
        kernels = _stack_parts(kernel, axes.rhs_spec[0], parts)
        outputs = lax.map(lambda pair: convolve(*pair), (inputs, kernels))

        channel_axis = axes.out_spec[1]
        outputs = jnp.moveaxis(outputs, 0, channel_axis)
        return outputs.reshape(
            *outputs.shape[:channel_axis], -1, *outputs.shape[channel_axis + 2 :]
        )

    return convolve_parts


def _stack_parts(x: jax.Array, axis: int, parts: int) -> jax.Array:
    """Splits an axis into equal parts, and stacks them along a new first axis."""
    return jnp.moveaxis(x.reshape(*x.shape[:axis], parts, -1, *x.shape[axis + 1 :]), axis, 0)


def _convolve_channels_last(params: dict[str, Any], x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Convolves `[examples, ..., channels]` with `[..., inputs, outputs]`, whatever order the axes have."""
    axes = params["dimension_numbers"]
    # Each spec begins with examples and channels, that of a kernel with outputs and inputs.
    examples, channels, *space = axes.lhs_spec
    outputs, inputs, *window = axes.rhs_spec
    x = x.transpose(examples, *space, channels)
    if any(side < 0 for sides in params["padding"] for side in sides):
        x, params = _apply_negative_padding(x, params)
    kernel = kernel.transpose(*window, inputs, outputs)

    last = x.ndim - 1
    array_spec = (0, last, *range(1, last))
    kernel_spec = (last, last - 1, *range(last - 1))
    new_axes = lax.ConvDimensionNumbers(array_spec, kernel_spec, array_spec)
    result = primitives.conv_general_dilated_p.bind(
        x, kernel, **{**params, "dimension_numbers": new_axes}
    )

    result_axes = (axes.out_spec[0], *axes.out_spec[2:], axes.out_spec[1])
    return result.transpose([result_axes.index(axis) for axis in range(x.ndim)])


def _apply_negative_padding(
    x: jax.Array, params: dict[str, Any]
) -> tuple[jax.Array, dict[str, Any]]:
    """Dilates and crops an input with its channels last, and returns the parameters for the rest."""
    padding = params["padding"]
    dilations = params["lhs_dilation"]
    crops = [
        (min(before, 0), min(after, 0), dilation - 1)
        for (before, after), dilation in zip(padding, dilations, strict=True)
    ]
    x = lax.pad(x, jnp.zeros((), x.dtype), [(0, 0, 0), *crops, (0, 0, 0)])

    remaining_padding = tuple((max(before, 0), max(after, 0)) for before, after in padding)
    return x, {**params, "padding": remaining_padding, "lhs_dilation": (1,) * len(dilations)}
