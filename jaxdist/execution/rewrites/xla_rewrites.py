"""Chooses the rewrites of a step, for what XLA would compute slowly, round badly or fail to partition.

- Sums of half-precision numbers accumulate in float32; see `float32_sums`.
- Convolutions on CPU get the form for which XLA has fast code; see `cpu_convolutions`.
- Matrix products that contract adjacent axes contract one merged axis instead. For the gradient of a dense
  layer with examples `[workers, examples, features]` XLA on CPU would first copy an operand.
- JAX's attention asks for algorithms that some devices lack; see `product_algorithms`.
- The parts of a bucket share their kernels on CPU; see `cpu_splits`.
- Where results must not depend on the layout of the workers, no product is fused; see `separate_rounding`.
- Embeddings are looked up shard by shard where XLA would abort; see `sharded_lookup`.
- A model's constraints on its activations leave the examples spread; see `spread_constraints`.
- cuDNN's attention is called shard by shard; see `sharded_cudnn`.
- Callbacks and `jax.debug.print` get whole arrays inside a worker; see `host_callbacks`.
- The gradients of a scan over layers are sent layer by layer; see `overlap_gradients`.
- An exchange that does not need the gradient is tied to its scans; see `overlap_exchange`.
- Each device of a worker orthogonalizes other matrices for Muon; see `newton_schulz`.
- Flattening a sharded array stays as it is, and gets a warning; see `flattened_shards`.

`rewriter` applies them. They depend on the form of JAX's jaxprs, so `JAXDIST_REWRITES=0` switches them all
off, in case a new version of JAX breaks one.
"""

import math
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.execution.rewrites import (
    cpu_convolutions,
    float32_sums,
    host_callbacks,
    product_algorithms,
    separate_rounding,
    sharded_cudnn,
    sharded_lookup,
    spread_constraints,
)
from jaxdist.execution.rewrites.rewriter import Replacement, Rule
from jaxdist.jaxprs import Primitive, primitives
from jaxdist.worker.scope import Layouts

# This is the environment variable that switches the rewrites off.
SWITCH = "JAXDIST_REWRITES"


def is_enabled(*, reproducible: bool) -> bool:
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


def choose_rules(
    *,
    lanes: int,
    on_cpu: bool,
    spread: bool,
    reproducible: bool,
    layouts: Callable[[], Layouts] = tuple,
    is_mapped: bool = True,
    device: object = None,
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
    sums = (primitives.reduce_sum_p, primitives.reduce_window_sum_p, primitives.scatter_add_p)
    rules: dict[Primitive, Rule] = {x: partial(float32_sums.widen_sum, x) for x in sums}
    rules |= product_algorithms.choose_rules(device)

    if is_mapped:
        rules |= host_callbacks.choose_rules()
    if is_mapped and (spread or not on_cpu):  # An automatic axis of size 1 needs it too.
        rules |= sharded_cudnn.choose_rules()

    if on_cpu:
        # With `reproducible` the workers of a device are computed one after the other.
        mapped_lanes = 1 if reproducible else lanes
        convolution = partial(cpu_convolutions.rewrite_convolution, mapped_lanes)
        rules[primitives.conv_general_dilated_p] = convolution
        rules[primitives.dot_general_p] = product_algorithms.replace_float16
    if on_cpu and not spread:
        rules[primitives.dot_general_p] = _try_in_order(
            product_algorithms.replace_float16, _merge_contracted_axes
        )

    if spread:
        rules[primitives.gather_p] = _pass_layouts(sharded_lookup.gather, layouts)
        constraint = spread_constraints.find_primitive()
        rules[constraint] = _pass_layouts(spread_constraints.constrain, layouts)
        rules[primitives.scatter_add_p] = _try_in_order(
            _pass_layouts(sharded_lookup.scatter_add, layouts), rules[primitives.scatter_add_p]
        )

    if reproducible:
        for product in (primitives.mul_p, primitives.integer_pow_p):
            rules[product] = partial(separate_rounding.round_product, product)
        rules[primitives.div_p] = separate_rounding.round_quotient
    return rules


def _try_in_order(first: Rule, second: Rule) -> Rule:
    """A rule that asks the second rule if the first keeps an equation."""
    return lambda params, *operands: first(params, *operands) or second(params, *operands)


def _pass_layouts(rule: Rule, layouts: Callable[[], Layouts]) -> Rule:
    """Gives a rule the layouts of the parameters, which are only known when a step is traced."""
    return lambda params, *operands: rule(layouts(), params, *operands)


def _merge_contracted_axes(params: dict[str, Any], *_: jax.ShapeDtypeStruct) -> Replacement | None:
    """Replaces a product that contracts several adjacent axes by one that contracts a single axis."""
    (left_axes, right_axes), (batch_axes, _) = params["dimension_numbers"]
    if len(left_axes) < 2 or batch_axes:
        return None
    if not (_are_adjacent(left_axes) and _are_adjacent(right_axes)):
        return None
    merged_params = {**params, "dimension_numbers": ((left_axes[:1], right_axes[:1]), ((), ()))}

    def multiply(x: jax.Array, y: jax.Array) -> jax.Array:
        x = _merge_axes(x, left_axes)
        y = _merge_axes(y, right_axes)
        return primitives.dot_general_p.bind(x, y, **merged_params)

    return multiply


def _are_adjacent(axes: tuple[int, ...]) -> bool:
    return axes == tuple(range(axes[0], axes[0] + len(axes)))


def _merge_axes(x: jax.Array, axes: tuple[int, ...]) -> jax.Array:
    start = axes[0]
    end = axes[-1] + 1
    return x.reshape(*x.shape[:start], math.prod(x.shape[start:end]), *x.shape[end:])
