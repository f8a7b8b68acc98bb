"""The mesh axis of the workers, which a mesh for plain data parallelism does not have."""

from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from jaxdist.worker import AXIS


def count_slices(mesh: Mesh | AbstractMesh) -> int:
    """The number of slices of a mesh, each of which has one or more workers."""
    return mesh.shape.get(AXIS, 1)


def prepend_workers(spec: PartitionSpec, mesh: Mesh | AbstractMesh) -> PartitionSpec:
    """The layout of an array `[workers, ...]` whose rows have this layout."""
    return PartitionSpec(AXIS if AXIS in mesh.shape else None, *spec)
