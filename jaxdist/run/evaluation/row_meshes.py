"""Meshes made from the rows of a trainer's mesh, and views of a model on them.

A row is the devices with one index along the worker axis. Every row holds the whole global model.
"""

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from jaxdist.type_aliases import Params
from jaxdist.worker import AXIS
from jaxdist.worker.layout import EXAMPLES, axes_by_dimension


def list_row_owners(mesh: Mesh) -> list[int] | None:
    """The process of each row, if there are several processes and each has whole rows; otherwise None."""
    rows = np.moveaxis(mesh.devices, mesh.axis_names.index(AXIS), 0)
    processes = [{device.process_index for device in np.ravel(row)} for row in rows]
    if jax.process_count() == 1 or any(len(of_row) > 1 for of_row in processes):
        return None
    owners = [min(of_row) for of_row in processes]
    return owners if len(set(owners)) == jax.process_count() else None


def select_local_rows(mesh: Mesh, owners: list[int]) -> Mesh:
    """The mesh of the rows that belong to this process."""
    rows = [row for row, owner in enumerate(owners) if owner == jax.process_index()]
    devices = np.take(mesh.devices, rows, axis=mesh.axis_names.index(AXIS))
    return Mesh(devices, mesh.axis_names, axis_types=mesh.axis_types)


def join_rows(mesh: Mesh) -> Mesh:
    """The same devices as one row, in which the former rows share the examples of a batch.

    >>> import jaxdist as jd
    >>> dict(join_rows(jd.make_mesh((4, 2), ("worker", "fsdp"))).shape)
    {'worker': 1, 'examples': 4, 'fsdp': 2}
    """
    joined = [name for name in (AXIS, EXAMPLES) if name in mesh.shape]
    others = [name for name in mesh.axis_names if name not in joined]
    devices = mesh.devices.transpose([mesh.axis_names.index(name) for name in joined + others])
    devices = devices.reshape(1, -1, *(mesh.shape[name] for name in others))
    return Mesh(devices, (AXIS, EXAMPLES, *others), axis_types=(AxisType.Auto,) * devices.ndim)


def view_on(params: Params, mesh: Mesh, *, source: Mesh) -> Params:
    """A model on another mesh from this module, in the buffers that the devices hold already.

    Args:
      params: the model. All processes that hold a part of it must call this function.
      mesh: the mesh of the result.
      source: the mesh on which the model is.
    """
    if mesh == source:
        return params

    def view(x: jax.Array) -> jax.Array:
        spec = _without_joined_axes(getattr(x.sharding, "spec", PartitionSpec()), x.ndim)
        in_every_row = NamedSharding(source, spec)
        # XLA is free to split an array along these axes if no annotation constrains it.
        if not x.sharding.is_equivalent_to(in_every_row, x.ndim):
            x = jax.device_put(x, in_every_row)
        buffers = {shard.device: shard.data for shard in x.addressable_shards}
        local_buffers = [buffers[device] for device in mesh.local_devices]
        return jax.make_array_from_single_device_arrays(
            x.shape, NamedSharding(mesh, spec), local_buffers
        )

    return jax.tree.map(view, params)


def _without_joined_axes(spec: PartitionSpec, ndim: int) -> PartitionSpec:
    dimensions = [
        tuple(name for name in names if name not in (AXIS, EXAMPLES))
        for names in axes_by_dimension(spec, ndim)
    ]
    return PartitionSpec(*dimensions)
