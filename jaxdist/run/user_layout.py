"""The mesh and the axis of workers that an experiment with global batches has named."""

from typing import NamedTuple

from jax.sharding import Mesh

from jaxdist.execution.sharding.user_mesh import UserMesh, translate
from jaxdist.execution.sharding.worker_axes import Form


class UserLayout(NamedTuple):
    """What `mesh_layout.lay_out` has translated into `workers` and `model_axes`.

    Attributes:
      mesh: the user's mesh, which the model and the loss may name; None if the run has all devices.
      worker_axis: the axis along which the workers lie, if the user has named one.
      is_plain: whether there are no workers, and no sites.
    """

    mesh: Mesh | None
    worker_axis: str | None
    is_plain: bool

    @property
    def form(self) -> Form:
        """The call of `jd.execute` whose results the run has."""
        return "plain" if self.is_plain else "worker_axis"

    def translate(self, workers: int | None) -> UserMesh:
        """The engine's mesh for batches with an axis of so many workers; None means one for each slice."""
        assert self.mesh is not None
        user = translate(self.mesh, self.worker_axis, has_global_batches=False, workers=workers)
        return user._replace(gets_results=False)
