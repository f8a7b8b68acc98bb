"""Finds a loss that uses the user's mesh in a way that is probably not meant."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from jaxdist.adapter.annotations import collect_axes
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.sharding.batch_layouts import get_layout
from jaxdist.jaxprs.table import get_primitive_name
from jaxdist.jaxprs.traversal import is_literal, walk_equations

SUMS = {"psum", "psum_invariant"}
# With these a model may give work to an axis by itself.
PLACEMENTS = {"shard_map", "sharding_constraint", "reshard"}


def find_sum_within_worker(step: TracedStep) -> Iterator[Finding]:
    """Finds a sum along the axis of the workers, which a model may divide by its size in the mesh."""
    trace = step.trace
    axes = step.spec.axes
    if axes.user is None or axes.user.worker_axis is None:
        return
    axis = axes.user.worker_axis
    workers = axes.user.mesh.shape[axis]
    sizes = axes.user.inner.shape
    divisors: dict[int, Any] = {
        id(x.invars[0]): x.invars[1]
        for x in walk_equations(trace.program)
        if get_primitive_name(x) == "div"
    }

    def is_mean(summed: Any) -> bool:
        """`lax.pmean` divides by the sizes that its axes have within a worker."""
        count = math.prod(sizes.get(name, 1) for name in summed.params["axes"])
        found: list[Any] = [divisors.get(id(x)) for x in summed.outvars]
        return all(is_literal(x) and np.all(x.val == count) for x in found)

    sums = [
        x
        for x in walk_equations(trace.program)
        if get_primitive_name(x) in SUMS and axis in x.params["axes"]
    ]
    if workers > 1 and not all(map(is_mean, sums)):
        yield Finding(
            f"{trace.name} sums along {axis!r}, which has the size 1 within each of the {workers} workers, "
            f"so the sum covers only one worker's slice; for a mean write jax.lax.pmean, or divide by "
            f"jax.lax.axis_size({axis!r}) and not by mesh.shape[{axis!r}]"
        )


def find_idle_axes(step: TracedStep) -> Iterator[Finding]:
    """Finds mesh axes that a batch placed by the user leaves without any work."""
    axes = step.spec.axes
    layout = get_layout()
    if axes.user is None or not layout.example_axes:
        return
    used = {name for spec in layout.specs for name in collect_axes(spec)}
    sizes = axes.user.inner.shape
    idle = [name for name in axes.example_axes.free if sizes.get(name, 1) > 1 and name not in used]
    if idle and not any(
        get_primitive_name(x) in PLACEMENTS for x in walk_equations(step.trace.program)
    ):
        yield Finding(
            f"neither the parameters nor the batch are split along the mesh axes {idle}, whose devices all "
            f"compute the same; place the examples with P({(*layout.example_axes, *idle)}), or pass the "
            "batch from the host",
            affects_result=False,
        )
