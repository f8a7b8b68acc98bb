"""Calls a user's function with automatic or explicit mesh axes, whichever it was written for.

The engine spreads a worker over automatic axes. A model that passes `out_sharding=` needs explicit ones, and
a model that constrains its activations needs a mesh also where it is only exported or checked. JAX raises an
error when it traces such a function, which is then traced again in the context that it needs.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.core import Tracer
from jax.sharding import (
    AbstractMesh,
    AxisType,
    Mesh,
    NamedSharding,
    PartitionSpec,
    get_abstract_mesh,
)

from jaxdist.adapter.leaves import Name, list_leaves, to_name
from jaxdist.adapter.split_model import SplitModel
from jaxdist.errors import Refused
from jaxdist.execution.sharding.annotations import Annotations
from jaxdist.type_aliases import PyTree
from jaxdist.utils import any_mesh, error_texts
from jaxdist.worker import AXIS

WITHOUT_MESH = (
    "The model of a worker finds its mesh by itself: write P(...) in place of NamedSharding(mesh, P(...)), "
    "and call jax.shard_map without mesh=."
)


def advise_on_other_mesh(error: Exception) -> None:
    """Adds a suggested fix to JAX's error for a model that names a mesh with an automatic worker axis."""
    is_advised = WITHOUT_MESH in getattr(error, "__notes__", ())
    if error_texts.search(error_texts.OTHER_MESH, error) and not is_advised:
        error.add_note(WITHOUT_MESH)


class WorkerAxes:
    """The mesh axes over which one worker is spread.

    Attributes:
      names: the axis names.
      mesh: the mesh that has them; None if functions are only traced.
      specs: the sharding annotations of the trainer's model, by path. On explicit axes they become types.
      layouts: the final layout of each array of that model, from its annotation or from the sharding rule.
    """

    def __init__(self, names: tuple[str, ...] = (), mesh: Mesh | None = None) -> None:
        self.names = names
        self.mesh = mesh
        self.specs: Mapping[Name, PartitionSpec] = {}
        self.layouts: Annotations = ()

    @classmethod
    def of_mesh(cls, mesh: Mesh) -> "WorkerAxes":
        """All axes of a mesh but that of the workers."""
        return cls(tuple(name for name in mesh.axis_names if name != AXIS), mesh)

    def call(
        self,
        function: Callable[..., Any],
        params: PyTree,
        *args: Any,
        explicit: Callable[..., Any] | None = None,
    ) -> Any:
        """`function(params, *args)`, in the context that it needs.

        Args:
          function: a function of a split model and other pytrees of arrays.
          params: the split model.
          *args: the other arguments.
          explicit: what to call if the function needs explicit axes; None: `self.explicit(function)`.

        Raises:
          Refused: it names an axis that the mesh lacks.
        """
        try:
            return function(params, *args)
        except (ValueError, RuntimeError) as error:
            has_mesh = not get_abstract_mesh().empty
            lacks_mesh = not has_mesh and error_texts.search(error_texts.NO_MESH, error)
            lacks_axis = error_texts.search(error_texts.NO_AXIS, error)
            needs_explicit = error_texts.search(error_texts.NOT_EXPLICIT, error)
            advise_on_other_mesh(error)
            if isinstance(error, Refused) or not (lacks_mesh or lacks_axis or needs_explicit):
                raise
            if lacks_axis or not self.names:
                first_sentence = str(error).splitlines()[0].split(". ")[0].rstrip(".")
                named = error_texts.search(error_texts.AXIS_NAME, error)
                axis = named[1] if named else "fsdp"
                raise Refused(
                    f"the model names a mesh axis, but a worker is spread over {[*self.names]} "
                    f"({first_sentence}); add each axis that it names, if "
                    f'need be with size 1: jd.make_mesh((4, 1), ("{AXIS}", "{axis}")), or in a run '
                    f'jd.Execution(model_axes=(("{axis}", 1),))'
                ) from error

        leaves = jax.tree.leaves((params, args))
        if self.mesh is not None and leaves and not any(isinstance(x, Tracer) for x in leaves):
            return self._call_eagerly(function, params, args, explicit=has_mesh)
        if lacks_mesh:
            with jax.sharding.use_abstract_mesh(self._find_mesh(leaves)):
                return self.call(function, params, *args, explicit=explicit)
        if explicit is None:
            explicit = self.explicit(function)
        return explicit(params, *args)

    def explicit(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a function of a split model, so that it sees the automatic axes of the mesh as explicit.

        The arrays of the model have the types of their annotations, and all other arguments are replicated.
        """

        def call(params: PyTree, *args: Any) -> Any:
            specs = self._look_up_specs(params), *(PartitionSpec() for _ in args)
            axes = (*get_abstract_mesh().auto_axes,)
            return jax.sharding.explicit_axes(function, axes=axes, in_sharding=specs)(params, *args)

        return call

    def _find_mesh(self, leaves: list[Any]) -> AbstractMesh:
        """The mesh of these arrays, or else a mesh of one device that has all axes."""
        meshes = [jax.typeof(x).sharding.mesh for x in leaves if isinstance(x, Tracer)]
        count = len(self.names)
        single_device = AbstractMesh((1,) * count, self.names, axis_types=(AxisType.Auto,) * count)
        return next((mesh for mesh in meshes if not mesh.empty), single_device)

    def _call_eagerly(
        self, function: Callable[..., Any], params: PyTree, args: Any, *, explicit: bool
    ) -> Any:
        assert self.mesh is not None
        if not explicit:
            with jax.set_mesh(self.mesh):
                return self.call(function, params, *args)
        mesh = any_mesh.explicit(self.mesh)
        shardings = jax.tree.map(
            lambda spec: NamedSharding(mesh, spec), self._look_up_specs(params)
        )
        with jax.set_mesh(mesh):
            return function(jax.device_put(params, shardings), *args)

    def _look_up_specs(self, params: PyTree) -> PyTree:
        def spec(path: Any) -> PartitionSpec:
            return self.specs.get(to_name(path), PartitionSpec())

        if isinstance(params, SplitModel):
            return params.layout.build([spec(entry.path) for entry in params.layout.entries])
        return jax.tree.structure(params).unflatten([spec(x.path) for x in list_leaves(params)])


NO_AXES = WorkerAxes()
