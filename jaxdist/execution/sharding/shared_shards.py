"""Shards the global model and the state of the outer optimizer over the workers, if an algorithm allows it.

Only the layout of these arrays changes. The step sees one worker's shards. Every other program sees whole
arrays, which XLA gathers for it, and a checkpoint has the same names and shapes.
"""

import math
from functools import partial
from typing import Any

import jax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.compose import get_innermost
from jaxdist.algorithms.local_updates.outer_shards import find_shard_axis
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.worker_axis import count_slices
from jaxdist.execution.step_spec import StateSpec
from jaxdist.type_aliases import PyTree
from jaxdist.worker import AXIS, layout
from jaxdist.worker.shapes import size_bytes

# A sharded array takes two collectives of its own, whose latency a small model would notice.
MIN_MODEL_BYTES = layout.LARGE_BYTES
MIN_ARRAY_SIZE = 1 << 16


def list_axes(spec: StateSpec, mesh: Mesh | AbstractMesh, state: State) -> list[int | None]:
    """The axis along which the workers shard each leaf of `state.shared`; empty if they shard none."""
    shard = spec.algorithm.features.shard_shared
    if shard is None or not _allows_shards(spec, mesh):
        return []
    shared, local = get_innermost(state)
    if size_bytes(shared.params) < MIN_MODEL_BYTES:
        return []

    with worker.with_worker_count(spec.workers):
        shards = shard(State(state.step, shared, local), partial(_cut, spec, mesh))
    if shards is None:
        return []
    all_shards = jax.tree.map(
        lambda x: shards if x is shared else x, state.shared, is_leaf=lambda x: x is shared
    )
    return list(
        map(
            find_shard_axis, jax.tree.leaves(all_shards), jax.tree.leaves(state.shared), strict=True
        )
    )


def _allows_shards(spec: StateSpec, mesh: Mesh | AbstractMesh) -> bool:
    # Workers on one device add their deltas before they send them, which shards would prevent.
    if spec.workers == 1 or spec.workers != count_slices(mesh):
        return False
    # The new global model could be gathered only when a delayed message arrives, and not behind a gradient.
    hides_exchange = spec.execution.overlap and spec.algorithm.variants is not None
    return not (hides_exchange or spec.execution.reproducible)


def _cut(
    spec: StateSpec, mesh: Mesh | AbstractMesh, x: Any, first_axis: int
) -> jax.ShapeDtypeStruct:
    """The shape of a worker's shard of a parameter, along an axis that its devices split least."""
    sizes = {name: size for name, size in mesh.shape.items() if name != AXIS and size > 1}
    param_spec = layout.infer_spec_from(x.shape, mirrors.by_shape(spec.axes.layouts), sizes)
    names = layout.axes_by_dimension(param_spec, len(x.shape))
    splits = [math.prod(sizes[name] for name in part) for part in names]

    shape = [*x.shape]
    axes = [k for k in range(first_axis, len(shape)) if shape[k] % (spec.workers * splits[k]) == 0]
    if axes and x.size >= MIN_ARRAY_SIZE:
        shape[min(axes, key=lambda k: splits[k])] //= spec.workers
    return jax.ShapeDtypeStruct(tuple(shape), x.dtype)


def make_specs(spec: StateSpec, mesh: Mesh, state: State) -> PyTree:
    """The specs of `state.shared` for the `shard_map` over the workers."""
    axes = list_axes(spec, mesh, state)
    if not axes:
        return PartitionSpec()
    return jax.tree.structure(state.shared).unflatten(map(_make_spec, axes))


def _make_spec(axis: int | None) -> PartitionSpec:
    return PartitionSpec() if axis is None else PartitionSpec(*[None] * axis, AXIS)


def constrain_shards(spec: StateSpec, mesh: Mesh, state: State) -> State:
    """Shards a traced state, on a mesh that gives each worker one device."""
    axes = list_axes(spec, mesh, state)
    if not axes:
        return state
    leaves, structure = jax.tree.flatten(state.shared)
    shardings = [NamedSharding(mesh, _make_spec(axis)) for axis in axes]
    shared = structure.unflatten(jax.lax.with_sharding_constraint(leaves, shardings))
    return state._replace(shared=shared)


def add_worker_axis(spec: StateSpec, mesh: Mesh, state: State, shardings: State) -> State:
    """The shardings of a state, given those that it has within each worker."""
    axes = list_axes(spec, mesh, state)
    if not axes:
        return shardings
    leaves, structure = jax.tree.flatten(shardings.shared)
    sharded = map(_add_to_sharding, leaves, jax.tree.leaves(state.shared), axes, strict=True)
    return shardings._replace(shared=structure.unflatten(sharded))


def _add_to_sharding(sharding: NamedSharding, x: Any, axis: int | None) -> NamedSharding:
    if axis is None:
        return sharding
    sizes = sharding.mesh.shape
    names = layout.axes_by_dimension(sharding.spec, len(x.shape))
    used = {name: sizes[name] for name in (AXIS, *jax.tree.leaves(names))}

    names[axis] = (AXIS, *names[axis])
    if not layout.divides(PartitionSpec(*names), x.shape, sizes):
        names[axis] = (AXIS,)  # Another parameter of this shape has decided the axis.
    parts = [*layout.complete_spec(x.shape, names, used)]
    while parts[-1] is None:  # The step returns this form, and would compile again for another.
        parts.pop()
    return sharding.update(spec=PartitionSpec(*parts))
