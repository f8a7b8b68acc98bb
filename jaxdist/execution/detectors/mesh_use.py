"""Finds a loss that uses the user's mesh where workers lack it, for a wrong mean, or with idle devices."""

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from jaxdist.adapter.annotations import collect_axes
from jaxdist.errors import Refused
from jaxdist.execution.detectors.findings import Finding, TracedStep
from jaxdist.execution.loss.batch_axes import resize_shapes, select_examples
from jaxdist.execution.sharding.axis_types import describe_other_mesh
from jaxdist.execution.sharding.batch_layouts import get_layout
from jaxdist.execution.sharding.worker_axis import count_slices
from jaxdist.jaxprs import Jaxpr, JaxprEqn, get_array_type
from jaxdist.jaxprs.table import REARRANGEMENTS, get_primitive_name
from jaxdist.jaxprs.traversal import is_literal, propagate, walk_equations

SUMS = {"psum", "psum_invariant"}
# With these a model may give work to an axis by itself.
PLACEMENTS = {"shard_map", "sharding_constraint", "reshard"}


class Sum(NamedTuple):
    """A result of `psum`.

    Attributes:
      devices: the number of a worker's devices over which it sums.
      terms: the number of elements that each device has summed before; 0 if it has not.
    """

    devices: int
    terms: int


def check_mesh_of_loss(step: TracedStep) -> None:
    """Rejects a loss that places arrays on a mesh of the user which the workers do not have."""
    axes = step.spec.axes
    if axes.is_written_for_global_batches or axes.user is not None or axes.mesh is None:
        return
    for equation in walk_equations(step.trace.program):
        types = [getattr(x.aval, "sharding", None) for x in (*equation.invars, *equation.outvars)]
        meshes = [x.mesh for x in types if x is not None and x.mesh.explicit_axes]
        if get_primitive_name(equation) == "sharding_constraint":
            meshes.append(getattr(equation.params["sharding"], "mesh", axes.mesh))
        for mesh in meshes:
            if mesh.size > 1 and not {*mesh.axis_names} <= {*axes.mesh.axis_names}:
                raise Refused(describe_other_mesh(mesh.axis_names[0]))


def find_sum_within_worker(step: TracedStep) -> Iterator[Finding]:
    """Finds a sum along the axis of the workers that is divided by the size of that axis in the mesh."""
    user = step.spec.axes.user
    if user is None or user.worker_axis is None:
        return
    axis = user.worker_axis
    workers = count_slices(user.inner)
    if workers == 1:
        return

    divisions = _list_divisions(step.trace.program, axis, user.inner.shape)
    is_wrong = any(_is_close(divisor, x.devices * x.terms * workers) for x, divisor in divisions)
    suspects = [
        position
        for position, (x, divisor) in enumerate(divisions)
        if _is_close(divisor, x.devices * workers) and x.terms != workers
    ]
    if suspects and not is_wrong:  # The divisor may be a number of examples by chance.
        axes, _ = select_examples(step.spec.execution.batch_axes, step.inputs.batch)
        larger = step.try_trace(step.spec, resize_shapes(step.inputs.batch, axes, times=2))
        others = divisions
        if larger is not None:
            others = _list_divisions(larger.program, axis, user.inner.shape)
        is_wrong = any(
            position in suspects and divisor == other
            for position, ((_, divisor), (_, other)) in enumerate(
                zip(divisions, others, strict=False)
            )
        )

    if is_wrong:
        yield Finding(
            f"{step.trace.name} divides a sum along {axis!r} by the size of that axis in the mesh, but the "
            f"axis has the size {user.slices_per_worker} within each worker, so the result is {workers} "
            f"times too small; write jax.lax.pmean, or divide by jax.lax.axis_size({axis!r}) and not by "
            f"mesh.shape[{axis!r}]",
            refusal="worker_sum",
        )


def _list_divisions(program: Jaxpr, axis: str, sizes: Mapping[str, int]) -> list[tuple[Sum, float]]:
    """The sums along an axis that a jaxpr divides by a constant, each with that constant."""
    divisions = []

    def follow(equation: JaxprEqn, operands: list[Any]) -> Sum | float | None:
        name = get_primitive_name(equation)
        atoms = zip(equation.invars, operands, strict=True)
        values = [_read_number(atom) if is_literal(atom) else x for atom, x in atoms]
        match values:
            case [value] if name in REARRANGEMENTS:
                return value
            case [_] if name == "reduce_sum":
                shape = get_array_type(equation.invars[0]).shape
                return Sum(0, math.prod(shape[i] for i in equation.params["axes"]))
            case [value, *_] if name in SUMS and axis in equation.params["axes"]:
                devices = math.prod(sizes.get(x, 1) for x in equation.params["axes"])
                return Sum(devices, value.terms if isinstance(value, Sum) else 0)
            case [Sum() as total, float(divisor)] if name == "div" and total.devices:
                divisions.append((total, divisor))
            case [Sum() as total, float(factor)] | [float(factor), Sum() as total]:
                if name == "mul" and total.devices and factor:
                    divisions.append((total, 1 / factor))
        return None

    propagate(program, [None] * len(program.in_avals), follow, empty=None, join=lambda _: None)
    return divisions


def _is_close(divisor: float, count: int) -> bool:
    """The reciprocal of a factor in float32 is not exact."""
    return math.isclose(divisor, count, rel_tol=1e-6)


def _read_number(literal: Any) -> float | None:
    value = np.asarray(literal.val)
    return float(value) if value.shape == () and value.dtype.kind in "fiuV" else None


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
        )
