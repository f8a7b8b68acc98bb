"""The sharding annotations that Flax keeps with the arrays of a model."""

import contextlib
import sys
from collections.abc import Collection
from typing import Any

import jax
import numpy as np
from jax.sharding import PartitionSpec, get_abstract_mesh

from jaxdist.adapter.leaves import Leaf, is_instance
from jaxdist.type_aliases import PyTree


def read_spec(leaf: Leaf) -> PartitionSpec | None:
    """The sharding annotation of an array, with logical axis rules applied; None if it has none."""
    if _is_partitioned(leaf.box):
        spec = _read_linen_spec(leaf.box)
    elif is_instance(leaf.box, "flax.nnx", "Variable"):
        spec = _read_nnx_spec(leaf.box)
    else:
        return None

    # A box may hold several arrays, such as quantized weights and their scales.
    if spec is None or len(spec) > np.ndim(leaf.value):
        return None
    return spec


def _is_partitioned(x: Any) -> bool:
    return is_instance(x, "flax.core.meta", "Partitioned")


def _read_linen_spec(box: Any) -> PartitionSpec:
    from flax.core.spmd import get_logical_axis_rules
    from flax.linen import spmd

    rules = getattr(box, "rules", None) or get_logical_axis_rules()
    if not rules:
        return PartitionSpec(*box.names)

    logical_names = {name for name, _ in rules}
    mesh_axes = [*(spmd.logical_to_mesh_axes(box.names, rules) or ())]
    pairs = zip(box.names, mesh_axes, strict=True)
    return PartitionSpec(*(axis if name in logical_names else name for name, axis in pairs))


def _read_nnx_spec(variable: Any) -> PartitionSpec | None:
    from flax import nnx

    metadata = variable.get_metadata()
    annotation = metadata.get("out_sharding", metadata.get("sharding_names"))
    if annotation is None:
        return None
    if hasattr(annotation, "spec"):
        return annotation.spec
    specs = jax.tree.leaves(
        nnx.get_partition_spec(variable), lambda x: isinstance(x, PartitionSpec)
    )
    return specs[0]


def collect_axes(spec: Any) -> set[str]:
    """The mesh axes that a `PartitionSpec` names."""
    return {axis for part in spec for axis in _as_tuple(part) if isinstance(axis, str)}


def restrict_spec(spec: Any, axes: Collection[str]) -> PartitionSpec:
    """The same `PartitionSpec`, replicated along all axes but the given ones.

    >>> tuple(restrict_spec(PartitionSpec("tp", ("data", "fsdp")), ["fsdp"]))
    (None, 'fsdp')
    """
    dimensions = []
    for dimension in spec:
        remaining_axes = tuple(axis for axis in _as_tuple(dimension) if axis in axes)
        if len(remaining_axes) == 1:
            dimensions.append(remaining_axes[0])
        else:
            dimensions.append(remaining_axes or None)
    return PartitionSpec(*dimensions)


def _as_tuple(part: Any) -> tuple[Any, ...]:
    return (*part,) if isinstance(part, tuple | list) else (part,)


def drop_foreign_constraints(model: PyTree) -> PyTree:
    """Disables the constraints of Linen boxes that name an axis which is not an automatic axis of the mesh.

    Such a box keeps its names, which `nn.scan` and `nn.vmap` check.
    """
    if "flax.linen" not in sys.modules or get_abstract_mesh().empty:
        return model
    from flax import linen as nn

    def is_foreign(x: Any) -> bool:
        if not _is_partitioned(x):
            return False
        spec = _read_linen_spec(x) if isinstance(x, nn.LogicallyPartitioned) else x.names
        return not collect_axes(spec).issubset(get_abstract_mesh().auto_axes)

    def disable_if_foreign(x: PyTree) -> PyTree:
        if is_foreign(x):
            return nn.LogicallyPartitioned(x.value, x.names, rules=())
        return x

    def is_leaf(x: Any) -> bool:
        return _is_partitioned(x) or is_instance(x, "flax.nnx", "Module")

    if not any(map(is_foreign, jax.tree.leaves(model, is_leaf))):
        return model
    return jax.tree.map(disable_if_foreign, model, is_leaf=is_leaf)


def restrict_axis_rules() -> contextlib.AbstractContextManager[None]:
    """A context in which Flax's logical axis rules name only axes over which a worker is spread."""
    linen = sys.modules.get("flax.linen")
    if linen is None:
        return contextlib.nullcontext()
    rules = linen.get_logical_axis_rules()
    if not rules:
        return contextlib.nullcontext()

    mesh = get_abstract_mesh()
    worker_axes = {*mesh.auto_axes, *mesh.explicit_axes}
    worker_rules = [(name, restrict_spec([axes], worker_axes)[0]) for name, axes in rules]
    return linen.logical_axis_rules(worker_rules)
