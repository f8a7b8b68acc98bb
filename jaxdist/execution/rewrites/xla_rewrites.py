"""Rewrites the jaxpr of a step where XLA would compute it slowly, or round differently than written.

- Sums of half-precision numbers accumulate in float32. XLA on CPU adds bfloat16 numbers over two or more
  axes, and in the windows of a pooling layer, without a wide accumulator: the sum of 4,096 ones is 1,024. A
  scatter does so on every backend. JAX writes such sums itself: the gradient of a bias sums over all
  examples.
- Convolutions on CPU get the form for which XLA has fast code: one kernel, and the channels last.
  `jax.vmap` makes groups of the kernels of several workers, and inside a loop XLA leaves the order of the
  axes as the gradient has it: both then run in plain loops. Where the padding is negative, XLA on CPU reads
  out of bounds.
- Matrix products that contract adjacent axes contract one merged axis instead. For the gradient of a dense
  layer with examples `[workers, examples, features]` XLA on CPU would first copy an operand.
- JAX's attention asks for algorithms that some devices lack; see `product_algorithms`.
- Large matrix products on CPU get the layout of XLA's fast kernels; see `cpu_products`.
- Where results must not depend on the layout of the workers, products and quotients are rounded before
  anything else is done with them. XLA turns `a * b + c` into one operation that rounds once, and `a / b`
  into `a * (1 / b)`, if it fuses both. What it fuses depends on the shapes, and so on how many workers
  share a device.
- Embeddings are looked up shard by shard where XLA would abort; see `sharded_lookup`.
- A model's constraints on its activations leave the examples spread; see `spread_constraints`.
- Slices of large bfloat16 arrays on CPU need no float32 copy; see `bfloat16_slices`.
- cuDNN's attention is called shard by shard; see `sharded_cudnn`.
- A `jax.pure_callback`, as in the error checks of diffrax, runs on each device of a worker with whole
  arrays. JAX cannot partition it inside the `shard_map` over the workers.
- The gradients of a scan over layers are sent layer by layer; see `overlap_gradients`.
- An exchange that does not need the gradient is tied to its scans; see `overlap_exchange`.
- Each device of a worker orthogonalizes other matrices for Muon; see `newton_schulz`.

The rewrites depend on the form of JAX's jaxprs. `JAXDIST_REWRITES=0` switches them all off, in case a new
version of JAX breaks one.
"""

import math
import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import custom_vmap

from jaxdist import worker
from jaxdist.errors import Refused
from jaxdist.execution.rewrites import (
    bfloat16_slices,
    newton_schulz,
    product_algorithms,
    sharded_cudnn,
    sharded_lookup,
    spread_constraints,
)
from jaxdist.execution.rewrites.overlap_gradients import hoist_reductions
from jaxdist.jaxprs import Primitive, jaxpr_as_fun, primitives
from jaxdist.jaxprs.editing import list_shapes, replace_equations, trace_equation
from jaxdist.jaxprs.table import CALLS, CONTROL_FLOW, find_hidden_body, get_primitive_name
from jaxdist.jaxprs.traversal import call_traced, is_jaxpr, walk_equations
from jaxdist.type_aliases import PyTree
from jaxdist.worker import layout
from jaxdist.worker.scope import Layouts

# Maps the parameters and operands of a primitive to the function that replaces it, or to None to keep it.
Rule = Callable[..., Callable[..., Any] | None]
Rules = Mapping[Primitive, Rule]
# Replaces equations of one jaxpr, where the choice depends on their neighbors.
Pass = Callable[[Sequence[Any]], list[Any]]

SWITCH = "JAXDIST_REWRITES"
HIDDEN = (
    "jaxdist cannot rewrite the operations inside an upgraded primitive of JAX, so they may be slower or "
    "round differently; switch off jax_custom_vjp3, jax_custom_jvp3 and jax_scan3"
)


def enabled(*, reproducible: bool) -> bool:
    """Whether steps are rewritten, which they are unless `JAXDIST_REWRITES=0`.

    Raises:
      Refused: the variable is neither 0 nor 1, or it is 0 and results must be reproducible.
    """
    value = os.environ.get(SWITCH) or "1"
    if value not in ("0", "1"):
        raise Refused(f"{SWITCH}={value!r}: expected 0 or 1; set {SWITCH}=0 to switch rewrites off")
    if value == "0" and reproducible:
        raise Refused(
            f"reproducible=True needs the rewrites that {SWITCH}=0 switches off, because they keep "
            f"results equal on any number of devices; unset {SWITCH}, or set reproducible=False"
        )
    return value == "1"


def rules(
    *,
    lanes: int,
    on_cpu: bool,
    spread: bool,
    reproducible: bool,
    layouts: Callable[[], Layouts] = tuple,
    is_mapped: bool = True,
    device: Any = None,
) -> dict[Primitive, Rule]:
    """The rules for the step of a trainer.

    Args:
      lanes: number of workers on each device.
      on_cpu: whether the devices are CPUs.
      spread: whether a worker has several devices. Merging sharded axes would then move data.
      reproducible: whether results must not depend on the layout of the workers.
      layouts: returns the layouts of the parameters.
      is_mapped: whether a `shard_map` surrounds the workers. If not, JAX partitions all kernels itself.
      device: one of the devices, if they are known.
    """
    sums = primitives.reduce_sum_p, primitives.reduce_window_sum_p, primitives.scatter_add_p
    chosen: dict[Primitive, Rule] = {sum: partial(_sum_in_float32, sum) for sum in sums}
    chosen |= product_algorithms.rules(device)
    if is_mapped:
        chosen[_callback_primitive()] = _callback_on_each_device
    if is_mapped and (spread or not on_cpu):  # an automatic axis of size 1 needs it too
        chosen |= sharded_cudnn.rules()
    if on_cpu:
        # With `reproducible` the workers of a device are computed one after the other.
        split = partial(_convolution, 1 if reproducible else lanes)
        chosen[primitives.conv_general_dilated_p] = split
        chosen[primitives.dot_general_p] = product_algorithms.replace_float16
    if on_cpu and not spread:
        chosen[primitives.dot_general_p] = lambda *given: (
            product_algorithms.replace_float16(*given) or _product_over_one_axis(*given)
        )
        chosen |= bfloat16_slices.rules()
    if spread:
        chosen[primitives.reshape_p] = lambda *given: _warn_of_ravel(layouts(), *given)
        chosen[primitives.gather_p] = lambda *given: sharded_lookup.gather(layouts(), *given)
        constraint = spread_constraints.find_primitive()
        chosen[constraint] = lambda *given: spread_constraints.constrain(layouts(), *given)
        wide = chosen[primitives.scatter_add_p]
        chosen[primitives.scatter_add_p] = lambda *given: (
            sharded_lookup.scatter_add(layouts(), *given) or wide(*given)
        )
    if reproducible:
        factors = primitives.mul_p, primitives.integer_pow_p
        chosen |= {product: partial(_rounded_product, product) for product in factors}
        chosen[primitives.div_p] = _rounded_quotient
    return chosen


def rewritten(
    function: Callable[..., PyTree],
    by: Rules,
    *,
    passes: Sequence[Pass] = (),
    sums_by_layer: bool = False,
) -> Callable[..., PyTree]:
    """Applies passes and then rules to the jaxpr of a function, also inside its loops, branches and calls.

    With `sums_by_layer`, all-reduces move into the scans that compute their operands.

    >>> wide = rules(lanes=1, on_cpu=True, spread=False, reproducible=False)
    >>> ones = jnp.ones((64, 64), jnp.bfloat16)
    >>> of_bias = jax.grad(lambda bias: jnp.sum(ones + bias))
    >>> float(rewritten(of_bias, wide)(jnp.bfloat16(0)))
    4096.0
    """

    def call(*args: PyTree) -> PyTree:
        # Inside one jitted call, the rewritten jaxpr is bound at once instead of equation by equation.
        @jax.jit
        def workers(*args: PyTree) -> PyTree:
            return function(*args)

        with newton_schulz.marking():
            program, result = jax.make_jaxpr(workers, return_shape=True)(*args)
        return call_traced(_rewriter(by, passes, sums_by_layer)(program), result, args)

    return call


def _rewriter(by: Rules, passes: Sequence[Pass], sums_by_layer: bool) -> Callable[[Any], Any]:
    """Returns a function that rewrites a jaxpr, or the jaxprs in a parameter of an equation."""
    known: dict[int, Any] = {}

    def rewrite(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(rewrite, value))
        if is_jaxpr(value) and id(value) not in known:
            known[id(value)] = replace_equations(value, change), value  # keeps its id taken
        return known[id(value)][0] if is_jaxpr(value) else value

    def change(equations: Sequence[Any]) -> list[Any]:
        for apply_pass in passes:
            equations = apply_pass(equations)
        inside = partial(rewritten, by=by)
        equations = newton_schulz.distribute(equations, each, inside)
        return hoist_reductions(equations, all_reduce=sums_by_layer)

    def each(equation: Any) -> Any:
        # Kernels and a user's `shard_map` stay as they are.
        if get_primitive_name(equation) in CALLS or get_primitive_name(equation) in CONTROL_FLOW:
            equation = equation.replace(params={k: rewrite(x) for k, x in equation.params.items()})
        made, body = replacement(equation), find_hidden_body(equation)
        if body is not None and get_primitive_name(equation) == "remat2":
            made = trace_equation(
                jax.jit(jaxpr_as_fun(rewrite(body))), *list_shapes(equation.invars)
            )
        elif body is not None and any(map(replacement, walk_equations(body))):
            warnings.warn(HIDDEN, stacklevel=2)
        return made.replace(invars=equation.invars, outvars=equation.outvars) if made else equation

    def replacement(equation: Any) -> Any:
        if equation.primitive not in by:
            return None
        kinds = ((x.aval.shape, x.aval.dtype) for x in equation.invars)
        return traced(equation.primitive, tuple(equation.params.items()), *kinds)

    @cache  # Layers of one shape have the same operations.
    def traced(primitive: Primitive, options: Any, *kinds: Any) -> Any:
        operands = [jax.ShapeDtypeStruct(*kind) for kind in kinds]
        function = by[primitive](dict(options), *operands)
        return function and trace_equation(jax.jit(function), *operands)

    return rewrite


@cache
def _callback_primitive() -> Primitive:
    return trace_equation(lambda: jax.pure_callback(tuple, ())).primitive


def _callback_on_each_device(options: dict[str, Any], *_: Any) -> Any:
    if not jax.sharding.get_abstract_mesh().auto_axes:
        return None
    return layout.on_shards(partial(_callback_primitive().bind, **options), jax.P(), jax.P())


def _sum_in_float32(primitive: Primitive, options: dict[str, Any], *operands: Any) -> Any:
    """A sum that casts its operands and its result."""
    narrow = operands[0].dtype
    wide = worker.accumulation_dtype(narrow)
    if wide == narrow:
        return None
    add = partial(primitive.bind, **options)
    # The parameters of a scatter hold a jaxpr for the narrow dtype, so they cannot be reused.
    if primitive is primitives.scatter_add_p:
        names = "dimension_numbers", "indices_are_sorted", "unique_indices", "mode"
        add = partial(lax.scatter_add, **{name: options[name] for name in names})

    def in_float32(*values: jax.Array) -> jax.Array:
        return add(*[x.astype(wide) if x.dtype == narrow else x for x in values]).astype(narrow)

    return in_float32


def _warn_of_ravel(layouts: Layouts, options: dict[str, Any], x: Any) -> None:
    """Keeps a reshape, and warns if it flattens an array like a parameter for which XLA gathers it."""
    for shape, spec in dict(layouts).items():
        is_ravel = x.shape[-len(shape) :] == shape and options["new_sizes"][-1:] == (
            math.prod(shape),
        )
        if is_ravel and any(layout.axes_by_dimension(spec, len(shape))[1:]):
            layout.warn_if_replicated(
                f"flattening a sharded array of shape {shape}, as x.ravel() and optax.flatten do,",
                x.size * x.dtype.itemsize,
                "leave out optax.flatten, and in your own code write jd.worker.flatten(x)",
            )


def _product_over_one_axis(options: dict[str, Any], *_: Any) -> Any:
    (left, right), (batch, _) = options["dimension_numbers"]
    adjacent = all(
        axes == tuple(range(axes[0], axes[0] + len(axes))) for axes in (left, right) if axes
    )
    if len(left) < 2 or batch or not adjacent:
        return None
    joined = {**options, "dimension_numbers": ((left[:1], right[:1]), ((), ()))}

    def join(x: jax.Array, axes: tuple[int, ...]) -> jax.Array:
        first, end = axes[0], axes[-1] + 1
        return x.reshape(*x.shape[:first], math.prod(x.shape[first:end]), *x.shape[end:])

    return lambda x, y: primitives.dot_general_p.bind(join(x, left), join(y, right), **joined)


def _rounded(x: jax.Array) -> jax.Array:
    """The identity, written so that XLA cannot fuse the operation before it with the one after it."""
    return jnp.where(x == x, x, jnp.full_like(x, jnp.nan))


def _rounded_product(primitive: Primitive, options: dict[str, Any], first: Any, *_: Any) -> Any:
    if not jnp.issubdtype(first.dtype, jnp.floating):
        return None
    return lambda *factors: _rounded(primitive.bind(*factors, **options))


def _rounded_quotient(options: dict[str, Any], first: Any, *_: Any) -> Any:
    if not jnp.issubdtype(first.dtype, jnp.floating):
        return None

    def quotient(x: jax.Array, by: jax.Array) -> jax.Array:
        # Behind any other operation XLA would see that a divisor is the same for many numbers.
        each = lax.optimization_barrier(
            jnp.broadcast_to(by, jnp.broadcast_shapes(x.shape, by.shape))
        )
        return _rounded(primitives.div_p.bind(x, each, **options))

    return quotient


def _convolution(lanes: int, options: dict[str, Any], x: Any, kernel: Any) -> Any:
    """A convolution with the channels last, and one after the other for kernels of several workers."""
    spec, groups = options["dimension_numbers"], "feature_group_count"
    axis = spec.lhs_spec[1]
    if options["batch_group_count"] > 1:
        groups, axis = "batch_group_count", spec.lhs_spec[0]
    parts = lanes if options[groups] % lanes == 0 else 1
    plain = partial(_channels_last, {**options, groups: options[groups] // parts})

    # A sweep maps the step over its runs after this rewrite.
    @custom_vmap
    def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
        return plain(x, kernel)

    @convolve.def_vmap
    def _(_size: int, batched: list[bool], x: jax.Array, kernel: jax.Array):
        if all(batched):
            return lax.map(lambda pair: convolve(*pair), (x, kernel)), True
        # With one operand for all, it is a convolution of more examples or channels, which is fast.
        return jax.vmap(plain, [0 if of else None for of in batched])(x, kernel), True

    def of_parts(x: jax.Array, kernel: jax.Array) -> jax.Array:
        if parts == 1:
            return convolve(x, kernel)
        each = _split(x, axis, parts), _split(kernel, spec.rhs_spec[0], parts)
        made = jnp.moveaxis(lax.map(lambda pair: convolve(*pair), each), 0, spec.out_spec[1])
        shape = [*made.shape]
        shape[spec.out_spec[1] : spec.out_spec[1] + 2] = [-1]
        return made.reshape(shape)

    return of_parts


def _split(x: jax.Array, axis: int, parts: int) -> jax.Array:
    """The parts of an axis, stacked."""
    return jnp.moveaxis(x.reshape(*x.shape[:axis], parts, -1, *x.shape[axis + 1 :]), axis, 0)


def _channels_last(options: dict[str, Any], x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Convolves `[examples, ..., channels]` with `[..., inputs, outputs]`, whatever order the axes have."""
    spec = options["dimension_numbers"]
    last = x.ndim - 1
    between = range(1, last)
    # Each spec begins with examples and channels, that of a kernel with outputs and inputs.
    (examples, channels, *space), (outputs, inputs, *window) = spec.lhs_spec, spec.rhs_spec
    result = spec.out_spec[0], *spec.out_spec[2:], spec.out_spec[1]
    wanted = lax.ConvDimensionNumbers(
        (0, last, *between), (last, last - 1, *range(last - 1)), (0, last, *between)
    )
    x = x.transpose(examples, *space, channels)
    padding = options["padding"]
    if any(side < 0 for pair in padding for side in pair):
        dilated = options["lhs_dilation"]
        cut = [(min(a, 0), min(b, 0), by - 1) for (a, b), by in zip(padding, dilated, strict=True)]
        x = lax.pad(x, jnp.zeros((), x.dtype), [(0, 0, 0), *cut, (0, 0, 0)])
        padding = tuple((max(a, 0), max(b, 0)) for a, b in padding)
        options = {**options, "padding": padding, "lhs_dilation": (1,) * len(dilated)}
    convolved = primitives.conv_general_dilated_p.bind(
        x, kernel.transpose(*window, inputs, outputs), **{**options, "dimension_numbers": wanted}
    )
    return convolved.transpose([result.index(axis) for axis in range(x.ndim)])
