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


def spec_of(leaf: Leaf) -> PartitionSpec | None:
    """The sharding annotation of an array, with logical axis rules applied; None if it has none."""
    if _is_partitioned(leaf.box):
        spec = _of_linen(leaf.box)
    elif is_instance(leaf.box, "flax.nnx", "Variable"):
        spec = _of_nnx(leaf.box)
    else:
        return None
    # A box may hold several arrays, such as quantized weights and their scales.
    return spec if spec is not None and len(spec) <= np.ndim(leaf.value) else None


def _is_partitioned(x: Any) -> bool:
    return is_instance(x, "flax.core.meta", "Partitioned")


def _of_linen(box: Any) -> PartitionSpec:
    from flax.core.spmd import get_logical_axis_rules
    from flax.linen import spmd

    rules = getattr(box, "rules", None) or get_logical_axis_rules()
    if not rules:
        return PartitionSpec(*box.names)
    logical = {name for name, _ in rules}
    axes = zip(box.names, [*(spmd.logical_to_mesh_axes(box.names, rules) or ())], strict=True)
    return PartitionSpec(*(axis if name in logical else name for name, axis in axes))


def _of_nnx(variable: Any) -> PartitionSpec | None:
    from flax import nnx

    metadata = variable.get_metadata()
    given = metadata.get("out_sharding", metadata.get("sharding_names"))
    if given is None:
        return None
    if hasattr(given, "spec"):
        return given.spec
    specs = jax.tree.leaves(
        nnx.get_partition_spec(variable), lambda x: isinstance(x, PartitionSpec)
    )
    return specs[0]


def axes_in(spec: Any) -> set[str]:
    """The mesh axes that a `PartitionSpec` names."""
    return {axis for part in spec for axis in _as_tuple(part) if isinstance(axis, str)}


def restricted(spec: Any, axes: Collection[str]) -> PartitionSpec:
    """The same `PartitionSpec`, replicated along all axes but the given ones.

    >>> tuple(restricted(PartitionSpec("tp", ("data", "fsdp")), ["fsdp"]))
    (None, 'fsdp')
    """
    kept = [tuple(axis for axis in _as_tuple(part) if axis in axes) for part in spec]
    return PartitionSpec(*(part[0] if len(part) == 1 else part or None for part in kept))


def _as_tuple(part: Any) -> tuple[Any, ...]:
    return (*part,) if isinstance(part, tuple | list) else (part,)


def without_foreign_constraints(model: PyTree) -> PyTree:
    """Disables the constraints of Linen boxes that name an axis which is not an automatic axis of the mesh.

    Such a box keeps its names, which `nn.scan` and `nn.vmap` check.
    """
    if "flax.linen" not in sys.modules or get_abstract_mesh().empty:
        return model
    from flax import linen as nn

    def is_foreign(x: Any) -> bool:
        if not _is_partitioned(x):
            return False
        is_logical = isinstance(x, nn.LogicallyPartitioned)
        return not axes_in(_of_linen(x) if is_logical else x.names) <= {
            *get_abstract_mesh().auto_axes
        }

    def is_leaf(x: Any) -> bool:
        return _is_partitioned(x) or is_instance(x, "flax.nnx", "Module")

    if not any(map(is_foreign, jax.tree.leaves(model, is_leaf))):
        return model
    return jax.tree.map(
        lambda x: nn.LogicallyPartitioned(x.value, x.names, rules=()) if is_foreign(x) else x,
        model,
        is_leaf=is_leaf,
    )


def rules_of_this_mesh() -> contextlib.AbstractContextManager[None]:
    """A context in which Flax's logical axis rules name only axes over which a worker is spread."""
    linen = sys.modules.get("flax.linen")
    if linen is None or not (rules := linen.get_logical_axis_rules()):
        return contextlib.nullcontext()
    axes = {*get_abstract_mesh().auto_axes, *get_abstract_mesh().explicit_axes}
    return linen.logical_axis_rules([(name, restricted([x], axes)[0]) for name, x in rules])
