"""The mesh axis of the workers, which a mesh for plain data parallelism does not have."""

from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from jaxdist.errors import Refused
from jaxdist.utils.arguments import is_count
from jaxdist.worker import AXIS


def check_workers(workers: object) -> None:
    """Rejects anything but a positive integer."""
    if not is_count(workers):
        raise Refused(
            f"workers={workers!r} is not a number of workers; write a positive integer, e.g. workers=8"
        )


def count_slices(mesh: Mesh | AbstractMesh) -> int:
    """The number of slices of a mesh, each of which has one or more workers."""
    return mesh.shape.get(AXIS, 1)


def prepend_workers(spec: PartitionSpec, mesh: Mesh | AbstractMesh) -> PartitionSpec:
    """The layout of an array `[workers, ...]` whose rows have this layout."""
    return PartitionSpec(AXIS if AXIS in mesh.shape else None, *spec)
