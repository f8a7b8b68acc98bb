"""Arranges devices so that they share the state of a run that has fewer workers than there are devices."""

import math
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.algorithms.base import State
from jaxdist.execution.annotations import SPARE
from jaxdist.worker import AXIS


def mesh_for(workers: int, mesh: Mesh, *, model_axes: Sequence[tuple[str, int]] = ()) -> Mesh:
    """All devices of a mesh, for any number of workers.

    Args:
      workers: the number of workers whose state is to be read.
      mesh: the devices.
      model_axes: the model axes of the trainer that made the state. Axes that `mesh` lacks get size 1.

    Example:
      >>> six = jax.make_mesh((6,), ("worker",), devices=jax.devices()[:6])
      >>> dict(mesh_for(4, six).shape)
      {'worker': 2, 'spare': 3}
    """
    sizes = {name: mesh.shape.get(name, 1) for name, _ in model_axes}
    rows = mesh.size // math.prod(sizes.values())
    used = math.gcd(workers, rows)
    return Mesh(mesh.devices.reshape(used, rows // used, *sizes.values()), (AXIS, SPARE, *sizes))


def split_further(state: State, mesh: Mesh) -> State:
    """The shapes of a state whose leaves are also split over the spare devices, wherever they can be.

    Args:
      state: shapes with shardings on `mesh`.
      mesh: the result of `mesh_for`.
    """

    def split(x: Any) -> Any:
        spec = [*x.sharding.spec, *[None] * (len(x.shape) - len(x.sharding.spec))]
        free = [i for i, n in enumerate(x.shape) if not spec[i] and n % mesh.shape[SPARE] == 0]
        if free:
            spec[max(free, key=lambda i: x.shape[i])] = SPARE
        where = NamedSharding(mesh, PartitionSpec(*spec))
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=where)

    return jax.tree.map(split, state)
