"""A roofline model of a gradient: each operation takes the longer of its compute time and its memory time.

Matrix products, convolutions and kernels read their operands from memory and write their results. Reductions
read their operands. A scan reads the arrays that it iterates over, and writes those that it stacks.
Everything else is assumed to be fused with these.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, AxisType

from jaxdist.jaxprs import get_array_type
from jaxdist.jaxprs.jaxpr_flops import count_product_flops
from jaxdist.jaxprs.traversal import list_nested_jaxprs, walk_equations
from jaxdist.plan.chips import Chip


class Operation(NamedTuple):
    """The floating-point operations of an operation, and the bytes that it reads and writes."""

    flops: float
    bytes: float


def seconds(operations: Iterable[Operation], chip: Chip, *, utilisation: float) -> float:
    """The time of operations, one after the other, on one chip.

    Args:
      operations: the operations of a gradient.
      chip: the kind of chip.
      utilisation: assumed share of its peak rate that an operation reaches.

    Example:
      >>> from jaxdist.plan.chips import CHIPS
      >>> v5e = CHIPS["v5e"]  # 197 TFLOP/s and 819 GB/s
      >>> round(seconds([Operation(197e12, 1e9), Operation(1e9, 819e9)], v5e, utilisation=0.5), 3)
      3.0
    """
    rate, bandwidth = utilisation * chip.peak, chip.memory_bytes_per_second
    return sum(max(flops / rate, size / bandwidth) for flops, size in operations)


def operations_of(function: Any, *args: Any, axes: tuple[str, ...] = ()) -> tuple[Operation, ...]:
    """The operations of a function. It is traced as in a trainer, whose mesh lets attention choose a kernel.

    The operations inside of a kernel do not count, only its bytes. `axes` are further axes of that mesh.
    """
    names = "worker", *axes
    mesh = AbstractMesh((1,) * len(names), names, (AxisType.Auto,) * len(names))
    with jax.sharding.use_abstract_mesh(mesh):
        return tuple(_operations(jax.make_jaxpr(function)(*args), 1))


def _operations(jaxpr: Any, times: int) -> Iterator[Operation]:
    for equation in walk_equations(jaxpr, None):
        name, params = equation.primitive.name, equation.params
        read, written = equation.invars, equation.outvars
        inside = list_nested_jaxprs(equation)
        if name in ("dot_general", "conv_general_dilated"):
            yield Operation(times * count_product_flops(equation), times * _bytes(read + written))
        elif name == "pallas_call":
            yield Operation(0, times * _bytes(read + written))
        elif name.startswith("reduce_"):
            yield Operation(0, times * _bytes(read))
        elif name == "cond":
            # This is a choice by platform; the branch with the kernel moves the fewest bytes.
            branches = [[*_operations(branch, times)] for branch in inside]
            yield from min(branches, key=lambda branch: sum(size for _, size in branch))
        else:
            for held in inside:
                yield from _operations(held, times * params.get("length", 1))
            if name == "scan":
                # Arrays that it iterates over or stacks have another shape in its body.
                avals = params["jaxpr"].in_avals + params["jaxpr"].out_avals
                pairs = zip(read + written, avals, strict=True)
                moved = _bytes(x for x, part in pairs if get_array_type(x).shape != part.shape)
                yield Operation(0, times * moved)


def _bytes(variables: Iterable[Any]) -> int:
    return sum(x.aval.size * x.aval.dtype.itemsize for x in variables)
