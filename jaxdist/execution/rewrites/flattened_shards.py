"""Warns where a step flattens a large sharded array, which XLA can only do by gathering it.

Only an array that is split along its first dimension alone is flattened in place.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache

from jax.sharding import PartitionSpec

from jaxdist.execution.rewrites import spread_constraints
from jaxdist.jaxprs import JaxprEqn, get_array_type, primitives
from jaxdist.worker import layout
from jaxdist.worker.scope import Layouts


def warn_of_gather(layouts: Callable[[], Layouts], equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
    """A pass for a worker with several devices, which changes nothing."""
    constraint = spread_constraints.find_primitive()
    layouts = cache(layouts)
    # The keys are ids, because an operand may be a literal, which has no hash.
    constrained_specs: dict[int, PartitionSpec] = {}
    for equation in equations:
        if equation.primitive is constraint:
            spec = getattr(equation.params["sharding"], "spec", PartitionSpec())
            constrained_specs[id(equation.outvars[0])] = spec
        elif equation.primitive is primitives.reshape_p:
            _check_reshape(equation, layouts(), constrained_specs.get(id(equation.invars[0])))
    return list(equations)


def _check_reshape(
    equation: JaxprEqn, layouts: Layouts, constrained_spec: PartitionSpec | None
) -> None:
    """Warns if the operand has the shape of a parameter, and is flattened across its shards.

    It is assumed to have the layout of that parameter, unless a constraint has just given it another. The
    rows of a compressor have the shape of a parameter by chance, and are split along their first dimension.
    """
    x = get_array_type(equation.invars[0])
    for shape, spec in dict(layouts).items():
        ends_with_shape = x.shape[-len(shape) :] == shape
        is_ravel = ends_with_shape and equation.params["new_sizes"][-1:] == (math.prod(shape),)
        if not is_ravel:
            continue

        names = layout.axes_by_dimension(spec, len(shape))
        if constrained_spec is not None:
            names = layout.axes_by_dimension(constrained_spec, x.ndim)[-len(shape) :]
        if any(names[1:]):
            layout.warn_if_replicated(
                f"flattening a sharded array of shape {shape}, as x.ravel() and optax.flatten do,",
                x.size * x.dtype.itemsize,
                "leave out optax.flatten, and in your own code write jd.worker.flatten(x)",
            )
