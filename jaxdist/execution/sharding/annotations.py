"""Sharding annotations of parameters, from the user or the model."""

from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.adapter.annotations import collect_axes, restrict_spec
from jaxdist.adapter.leaves import Name, format_path, list_leaves, to_name
from jaxdist.adapter.selectors import PARAMS
from jaxdist.adapter.split_model import list_entries
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.worker import AXIS

# A mesh axis over which a state is sharded only while it is read; it does not count as an annotation.
SPARE = "spare"
HOST_MEMORY = "pinned_host"


class Annotation(NamedTuple):
    """The sharding annotation of one parameter.

    Attributes:
      path: path of the parameter in the model.
      shape: shape of the parameter.
      spec: how the parameter is split; None: not annotated.
      lacking: the axes that the model names for it and the mesh does not have.
      is_type: whether `spec` belongs to the array's type on explicit axes. A sharding that XLA chose does
        not.
      is_on_host: whether the user has put the array into the pinned memory of the host.
    """

    path: Name
    shape: tuple[int, ...]
    spec: PartitionSpec | None
    lacking: frozenset[str] = frozenset()
    is_type: bool = True
    is_on_host: bool = False


# One entry per parameter, the longest path first, so that the first match of a suffix is the longest.
Annotations = tuple[Annotation, ...]


def annotations(params: PyTree, user_specs: PyTree | None, axes: Collection[str]) -> Annotations:
    """The annotation of every array of a split model.

    The source is the pytree of `PartitionSpec` given to `execute`, else the metadata of Flax, else the
    shardings of arrays or shapes. Arrays are replicated along annotated axes that are not in `axes`.

    Raises:
      Refused: `user_specs` names a parameter that does not exist.
    """
    mesh_axes = {*axes, AXIS}
    annotated = {}
    canonical = {}  # A tied array has several names, and is annotated under one of them.
    for entry, x in list_entries(params):
        name = to_name(entry.path)
        spec = _spec_of_array(x) if entry.spec is None else entry.spec
        canonical |= dict.fromkeys(map(to_name, entry.paths), name)
        annotated[name] = Annotation(name, np.shape(x), None)
        if user_specs is None and spec is not None:
            is_type = entry.spec is not None or bool(x.sharding.mesh.explicit_axes)
            lacking = frozenset(collect_axes(spec) - mesh_axes)
            spec = restrict_spec(spec, mesh_axes)
            annotated[name] = Annotation(name, np.shape(x), spec, lacking, is_type)

    for leaf in list_leaves(user_specs, lambda x: isinstance(x, PartitionSpec)):
        name = to_name(leaf.path)
        if name not in canonical and name[:1] == (PARAMS,) and name[1:] in canonical:
            name = name[1:]  # as the optimizer sees an NNX module
        if name not in canonical:
            raise Refused(
                f"sharding names the parameter {format_path(name)!r}, which is not among "
                f"{sorted(map(format_path, annotated))}; give a pytree of PartitionSpec like the parameters"
            )
        annotated[canonical[name]] = annotated[canonical[name]]._replace(spec=leaf.value)
    for entry, x in list_entries(params):
        if _is_on_host(x):
            name = to_name(entry.path)
            annotated[name] = annotated[name]._replace(is_on_host=True)
    return tuple(sorted(annotated.values(), key=lambda annotation: -len(annotation.path)))


def keep_placement(
    annotated: Annotations, params: PyTree, mesh: Mesh, *, keeps_replicas: bool
) -> Annotations:
    """Lets the arrays that the user has put on a mesh keep their layouts.

    An array that is split keeps its layout whatever its annotation says. With `keeps_replicas`, only a model
    that is neither annotated nor on the mesh is left to the sharding rule. In any other, the remaining arrays
    are replicated, as for `jax.jit`.
    """
    placed = {}
    for entry, x in list_entries(params):
        sharding = None if isinstance(x, Tracer) else getattr(x, "sharding", None)
        if isinstance(sharding, NamedSharding) and sharding.mesh == mesh:
            placed[to_name(entry.path)] = restrict_spec(sharding.spec, {*mesh.axis_names} - {AXIS})

    has_layout = bool(placed) or any(x.spec is not None for x in annotated)

    def keep(annotation: Annotation) -> Annotation:
        spec = placed.get(annotation.path, PartitionSpec())
        if collect_axes(spec) or (keeps_replicas and has_layout and annotation.spec is None):
            return annotation._replace(spec=spec, lacking=frozenset(), is_type=True)
        return annotation

    return tuple(map(keep, annotated))


def replicated_note(annotated: Annotations) -> str:
    """A warning if the model names axes that the mesh lacks, or else an empty string."""
    lacking = sorted({axis for annotation in annotated for axis in annotation.lacking})
    if not lacking:
        return ""
    return (
        f"the model's sharding annotations name the axes {lacking}, which the mesh does not have: its "
        "arrays are replicated along them; to split them, pass the model's mesh as mesh=, and with "
        "workers= also their worker_axis="
    )


def check_axes(name: str, spec: PartitionSpec, mesh: Mesh) -> None:
    """Rejects a leaf that is split over an axis that the mesh does not have."""
    axes = [axis for axis in mesh.axis_names if axis != AXIS]
    unknown = sorted(collect_axes(spec) - set(axes))
    if unknown:
        raise Refused(
            f"the parameter {name} is to be split over {unknown}, but the mesh spreads a worker over {axes}; "
            f'add the axis, jd.make_mesh((4, 2), ("{AXIS}", "{unknown[0]}")), or keep the parameter whole '
            "with PartitionSpec() in sharding="
        )


def _is_on_host(x: Any) -> bool:
    sharding = None if isinstance(x, Tracer) else getattr(x, "sharding", None)
    return getattr(sharding, "memory_kind", None) == HOST_MEMORY


def _spec_of_array(x: Any) -> PartitionSpec | None:
    sharding = None if isinstance(x, Tracer) else getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return None
    spec = PartitionSpec(*map(_without_spare, sharding.spec))
    return spec if collect_axes(spec) - {AXIS} else None


def _without_spare(part: Any) -> Any:
    """The axes over which one dimension is split, without `SPARE`.

    >>> _without_spare("fsdp"), _without_spare(("fsdp", "spare")), _without_spare("spare")
    ('fsdp', ('fsdp',), None)
    """
    if not isinstance(part, tuple):
        return None if part == SPARE else part
    return tuple(axis for axis in part if axis != SPARE) or None
