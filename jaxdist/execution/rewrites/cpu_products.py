"""Gives large matrix products on CPUs the layout that XLA's fast kernels take.

These kernels need a left operand whose last axis is summed over. The gradient of a weight, `x.T @ g`, has
none, and XLA also moves the transposes around a product into it. Such products then run in a slower library.
Here the operand is transposed first. Since `(a @ b).T` is `b.T @ a.T`, either operand can
be the left one, and the order is chosen that transposes fewer numbers.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.jaxprs import JaxprEqn, get_array_type, primitives
from jaxdist.jaxprs.editing import list_shapes, trace_equation

# In JAX 0.12 the rewrite gains nothing.
IS_NEEDED = jax.__version_info__ < (0, 11)
# A transpose pays only if the product does so many multiplications for each number that is moved.
LEAST_REUSE = 200
SHORTEST_SIDE = 128
# The slower library loses most where the rows of an operand have a multiple of this length.
SLOW_STRIDE = 256
# A cache line holds so many numbers in float32.
CACHE_LINE = 16


class Operand(NamedTuple):
    """The axes of one side of a product.

    Attributes:
      shape: its shape.
      batch: the axes that number the matrices.
      summed: the axes that are summed over.
      innermost: the axis that is contiguous in memory, which after a transpose is not the last one.
    """

    shape: tuple[int, ...]
    batch: tuple[int, ...]
    summed: tuple[int, ...]
    innermost: int

    @property
    def free(self) -> tuple[int, ...]:
        """The axes that only this operand has."""
        return tuple(x for x in range(len(self.shape)) if x not in self.batch + self.summed)

    @property
    def fits_left(self) -> bool:
        """Whether the fast kernels take it as their left operand."""
        return self.innermost in self.summed

    def sizes(self, axes: Sequence[int]) -> list[int]:
        """The lengths of some axes."""
        return [self.shape[axis] for axis in axes]


def arrange_products(equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
    """Replaces the products among some equations that XLA would compute slowly."""
    stored_axes = {}
    wanted_axes = {}
    for equation in equations:
        if equation.primitive is primitives.transpose_p and equation.params["permutation"]:
            order = equation.params["permutation"]
            stored_axes[id(equation.outvars[0])] = order.index(len(order) - 1)
            wanted_axes[id(equation.invars[0])] = order[-1]

    @cache  # Layers of one shape have the same products.
    def trace(
        left: Operand,
        right: Operand,
        wanted_axis: int,
        precision: lax.PrecisionLike,
        *shapes: jax.ShapeDtypeStruct,
    ) -> JaxprEqn | None:
        product = _choose_product(left, right, wanted_axis, precision)
        return None if product is None else trace_equation(jax.jit(product), *shapes)

    def arrange(equation: JaxprEqn) -> JaxprEqn:
        if not _is_float32_product(equation):
            return equation
        summed_axes, batch_axes = equation.params["dimension_numbers"]
        operands = []
        for x, summed, batch in zip(equation.invars, summed_axes, batch_axes, strict=True):
            shape = get_array_type(x).shape
            innermost = stored_axes.get(id(x), len(shape) - 1)
            operands.append(Operand(shape, tuple(batch), tuple(summed), innermost))

        (result,) = equation.outvars
        wanted_axis = wanted_axes.get(id(result), get_array_type(result).ndim - 1)
        precision = equation.params["precision"]
        call = trace(*operands, wanted_axis, precision, *list_shapes(equation.invars))
        if call is None:
            return equation
        return call.replace(
            invars=equation.invars, outvars=equation.outvars, source_info=equation.source_info
        )

    return [arrange(equation) for equation in equations]


def _is_float32_product(equation: JaxprEqn) -> bool:
    if equation.primitive is not primitives.dot_general_p:
        return False
    return all(
        get_array_type(x).dtype == jnp.float32 for x in (*equation.invars, *equation.outvars)
    )


def _choose_product(
    left: Operand, right: Operand, wanted_axis: int, precision: lax.PrecisionLike
) -> Callable[[jax.Array, jax.Array], jax.Array] | None:
    """The function that replaces a product whose result is needed with this innermost axis, or None."""
    rows = math.prod(left.sizes(left.free))
    columns = math.prod(right.sizes(right.free))
    depth = math.prod(left.sizes(left.summed))
    wants_transpose = 0 <= wanted_axis - len(left.batch) < len(left.free)
    if left.fits_left and not wants_transpose:
        return None

    moved_as_written = 0 if left.fits_left else rows * depth
    moved_if_swapped = 0 if right.fits_left else columns * depth
    if wants_transpose:
        moved_as_written += rows * columns
    else:
        moved_if_swapped += rows * columns
    if not pays_off(rows, columns, depth, moved=min(moved_as_written, moved_if_swapped)):
        return None
    swaps = moved_if_swapped < moved_as_written

    def product(x: jax.Array, y: jax.Array) -> jax.Array:
        multiply = partial(_multiply, precision=precision)
        result = multiply(y, right, x, left) if swaps else multiply(x, left, y, right)
        if swaps != wants_transpose:
            result = _transpose(result)
        if not wants_transpose:
            return result.reshape(left.sizes(left.batch + left.free) + right.sizes(right.free))
        # XLA cancels this transpose against the one that follows the product.
        result = result.reshape(right.sizes(right.batch + right.free) + left.sizes(left.free))
        last_axes = range(-len(left.free), 0)
        return jnp.moveaxis(result, last_axes, [axis - len(right.free) for axis in last_axes])

    return product


def pays_off(rows: int, columns: int, depth: int, *, moved: int) -> bool:
    """Whether a product gets faster if some numbers are transposed for it. Others lose up to a tenth."""
    if min(rows, columns, depth) < SHORTEST_SIDE or rows % CACHE_LINE or columns % CACHE_LINE:
        return False
    has_slow_stride = any(
        side % SLOW_STRIDE == 0 and side > SLOW_STRIDE for side in (rows, columns)
    )
    return has_slow_stride and rows * columns * depth >= LEAST_REUSE * moved


def _multiply(
    x: jax.Array, left: Operand, y: jax.Array, right: Operand, *, precision: lax.PrecisionLike
) -> jax.Array:
    """The product as matrices `[*batch, free axes of x, free axes of y]`."""
    x = _view_as_matrices(x, left)
    y = _view_as_matrices(y, right)
    if not left.fits_left:
        x = _transpose(x)
    if right.fits_left:
        y = y.mT
    return lax.optimization_barrier(jnp.matmul(x, y, precision=precision))


def _view_as_matrices(x: jax.Array, operand: Operand) -> jax.Array:
    """Merges the free axes and the summed ones, in the order that they have in memory."""
    outer = operand.free if operand.fits_left else operand.summed
    inner = operand.summed if operand.fits_left else operand.free
    sides = [math.prod(operand.sizes(axes)) for axes in (outer, inner)]
    return x.transpose(operand.batch + outer + inner).reshape(operand.sizes(operand.batch) + sides)


def _transpose(x: jax.Array) -> jax.Array:
    """`x.mT` as a new array.

    XLA on CPU removes barriers before it fuses, and would then compute `x` itself in the order of the
    transpose, without vector instructions. It fuses nothing into a conditional.
    """
    always = lax.optimization_barrier(True)
    return lax.cond(always, _transpose_in_strips, lambda x: jnp.zeros_like(x.mT), x)


def _transpose_in_strips(x: jax.Array) -> jax.Array:
    """Transposes 16 columns at a time, which takes a half to an eighth of the time of `x.mT`."""
    *batch, rows, columns = x.shape
    if columns % CACHE_LINE == 0:
        x = x.reshape(*batch, rows, columns // CACHE_LINE, CACHE_LINE).swapaxes(-3, -2)
    return lax.optimization_barrier(x).mT.reshape(*batch, columns, rows)
