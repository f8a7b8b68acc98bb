"""Keeps the examples spread where a model constrains its activations and does not name the axis "examples".

`with_sharding_constraint(x, P("fsdp"))` also says that `x` is replicated along every other axis. The devices
of `spread_examples` would then gather their examples, and all compute the same.
"""

from functools import cache, partial
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from jaxdist.execution.rewrites.rewriter import Replacement
from jaxdist.jaxprs import Primitive
from jaxdist.jaxprs.editing import trace_equation
from jaxdist.utils.any_mesh import tracing_without_mesh
from jaxdist.worker import layout
from jaxdist.worker.scope import Layouts


@cache
def find_primitive() -> Primitive:
    """The primitive of `with_sharding_constraint`, which JAX does not export."""
    mesh = AbstractMesh((1,), ("x",), (AxisType.Auto,))
    # JAX replaces a mesh that is set only by one of the same size, or by none.
    with tracing_without_mesh(), jax.sharding.use_abstract_mesh(mesh):
        constrain_array = partial(lax.with_sharding_constraint, shardings=PartitionSpec())
        return trace_equation(constrain_array, np.zeros(1, np.float32)).primitive


def constrain(
    layouts: Layouts, params: dict[str, Any], x: jax.ShapeDtypeStruct
) -> Replacement | None:
    """The rewrite of a constraint that splits activations; None for any other."""
    if layout.EXAMPLES not in layout.axes() or _has_shape_of_parameter(x.shape, layouts):
        return None

    spec = [*getattr(params["sharding"], "spec", ())]
    spec += [None] * (x.ndim - len(spec))
    names = {name for name in jax.tree.leaves(spec) if isinstance(name, str)}
    if not names or layout.EXAMPLES in names:
        return None

    # The examples come first, after the dimension that `vmap` adds for the workers of a device.
    first = next(i for i, part in enumerate(spec) if part is not PartitionSpec.UNCONSTRAINED)
    first_names = jax.tree.leaves(spec[first])
    if set(first_names) & set(layout.get_example_axes().names):
        spec[first] = (layout.EXAMPLES, *first_names)
    elif not first_names:
        spec[first] = PartitionSpec.UNCONSTRAINED
    else:
        return None
    return partial(lax.with_sharding_constraint, shardings=PartitionSpec(*spec))


def _has_shape_of_parameter(shape: tuple[int, ...], layouts: Layouts) -> bool:
    """Whether this is the shape of a parameter or of one of its layers, possibly for several workers."""
    shapes = {param_shape[start:] for param_shape, _ in layouts for start in (0, 1)}
    return shape in shapes or (len(shape) > 2 and shape[1:] in shapes)
