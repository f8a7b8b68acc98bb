"""Builds the leaves of a state from a checkpoint, which may have an earlier format."""

import math
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec, make_single_device_sharding

from jaxdist.checkpoint import checks, migrations, orbax_arrays
from jaxdist.checkpoint.migrations import Origin
from jaxdist.errors import Refused
from jaxdist.processes.global_arrays import host_device
from jaxdist.utils.keys import dtype_named

Leaves = Sequence[tuple[str, Any]]


class Plan(NamedTuple):
    """How the leaves of a state are built from the stored leaves.

    Attributes:
      needed: shape, dtype and sharding of each stored leaf, by its position.
      origins: how each leaf of the state is made.
      source_positions: for each leaf of the state, the positions of its sources.
    """

    needed: dict[int, Any]
    origins: list[Origin]
    source_positions: list[list[int]]


def list_stored(metadata: Mapping[str, Any]) -> Leaves:
    """The leaves of a step as they are stored, to be read into the memory of the host."""
    host = make_single_device_sharding(host_device())
    return [
        (path, jax.ShapeDtypeStruct(tuple(shape), dtype_named(dtype), sharding=host))
        for path, shape, dtype in metadata["leaves"]
    ]


def list_loss_scale(metadata: Mapping[str, Any], leaves: Leaves) -> Leaves:
    """The leaves of a stored loss scale, if a state lacks them; they are replicated on its devices."""
    names = {name for name, _ in leaves}
    shapes = {name: tuple(shape) for name, shape, _ in metadata["leaves"]}
    if any(name in names or name not in shapes for name in migrations.LOSS_SCALE):
        return []
    sharding = orbax_arrays.get_sharding(leaves[-1][1])
    if isinstance(sharding, NamedSharding):
        sharding = NamedSharding(sharding.mesh, PartitionSpec())
    return [
        (name, jax.ShapeDtypeStruct(shapes[name], jnp.int32, sharding=sharding))
        for name in migrations.LOSS_SCALE
    ]


def plan_restore(
    step: int, metadata: Mapping[str, Any], leaves: Leaves, *, partial: int | None = None
) -> Plan:
    """Finds out which stored leaves a state needs, and where its devices need them.

    Args:
      step: the step number.
      metadata: the metadata of the step.
      leaves: the expected leaves, with their paths and shardings.
      partial: the format of the leaves, if they may be only some of the step's. None means that they are all
        of them, in the newest format.

    Raises:
      Refused: the step has another tree, or other shapes or dtypes.
    """
    saved = metadata["leaves"]
    expected = orbax_arrays.describe_leaves([*leaves])
    origins = migrations.trace_origins(
        [name for name, *_ in saved],
        [name for name, *_ in expected],
        stored_format=metadata["format"],
        wanted_format=partial,
    )

    stored = {name: [shape, dtype] for name, shape, dtype in saved}
    shapes = {name: shape for name, shape, _ in expected}
    origins = migrations.respell_sources(origins, stored)
    for i, leaf in enumerate(expected):
        name = leaf[0]
        origin = origins[i]
        if name not in stored and not (origin.sources and stored.keys() >= {*origin.sources}):
            origin = migrations.find_added_origin(name, stored) or origin
        origin = _upcast_trained(origin, stored, leaf)
        origins[i] = _reshard_flat_state(origin, stored, leaf, shapes)
    _check_origins(step, saved, expected, origins, partial=partial is not None)

    source_positions = _locate_sources(origins, [name for name, *_ in saved])
    needed: dict[int, Any] = {}
    for (_, like), origin, positions in zip(leaves, origins, source_positions, strict=True):
        for position in positions:
            if origin.compute is None:
                needed[position] = like
            else:
                # A source that the state also has is read with the sharding that the state wants.
                _, shape, dtype = saved[position]
                needed.setdefault(position, _describe_source(shape, dtype, like))
    return Plan(needed, origins, source_positions)


def _locate_sources(origins: list[Origin], saved_names: Sequence[str]) -> list[list[int]]:
    """The positions of each origin's sources among the stored leaves."""
    # Several leaves may have the same path, so an unchanged tree is matched by position.
    if origins == [Origin((name,)) for name in saved_names]:
        return [[position] for position in range(len(saved_names))]
    positions = {name: position for position, name in enumerate(saved_names)}
    return [[positions[name] for name in origin.sources] for origin in origins]


def build_leaves(data: Mapping[str, jax.Array], plan: Plan, leaves: Leaves) -> list[jax.Array]:
    """Makes the leaves of a state from the stored arrays; all processes call this function.

    Args:
      data: what `orbax_arrays.read` has returned for `plan.needed`.
      plan: the result of `plan_restore` for these leaves.
      leaves: see `plan_restore`.
    """
    arrays = orbax_arrays.convert_to_leaves(data, plan.needed)
    return [
        _build_leaf(origin, [arrays[position] for position in positions], like)
        for (_, like), origin, positions in zip(
            leaves, plan.origins, plan.source_positions, strict=True
        )
    ]


def _upcast_trained(origin: Origin, stored: Mapping[str, list[Any]], leaf: Sequence[Any]) -> Origin:
    """Upcasts what was trained without master weights to float32, which changes no number."""
    name, _, dtype = leaf
    stored_dtypes = [stored[source][1] for source in origin.sources if source in stored]
    is_trained = re.match(r"(shared|local)\b(?!\.(frozen|mutable))", name) or "['lora']" in name
    is_half = stored_dtypes in (["bfloat16"], ["float16"])
    if is_trained and is_half and dtype == "float32" and origin.compute is None:
        return origin._replace(compute=lambda x: x.astype(jnp.float32))
    return origin


def _reshard_flat_state(
    origin: Origin, stored: Mapping[str, list[Any]], leaf: Sequence[Any], shapes: Mapping[str, Any]
) -> Origin:
    """Reshards the optimizer state of `jd.sharded_all_reduce`, which earlier releases stored flat."""
    name, sharded_shape, _ = leaf
    stored_ranks = [len(stored[source][0]) for source in origin.sources if source in stored]
    if origin.compute or len(sharded_shape) < 3 or stored_ranks != [2]:
        return origin

    full_shape = _find_parameter_shape(name, shapes)
    shard_shape = sharded_shape[1:]
    if len(full_shape) != len(shard_shape) or math.prod(full_shape) != math.prod(sharded_shape):
        return origin

    split_axes = [axis for axis, size in enumerate(full_shape) if size != shard_shape[axis]]
    if len(split_axes) > 1:
        return origin
    axis = split_axes[0] if split_axes else 0  # A single worker splits no axis.
    return origin._replace(compute=partial(_shard_along_axis, full_shape, axis))


def _find_parameter_shape(name: str, shapes: Mapping[str, list[int]]) -> list[int]:
    """The shape of the parameter whose path ends that of a leaf of the optimizer; empty if there is none."""
    parameter_shapes = {
        path.partition(".params")[2]: shape
        for path, shape in shapes.items()
        if re.match(r"shared\b.*\.params", path)
    }
    suffixes = [suffix for suffix in parameter_shapes if name.endswith(suffix)]
    if not suffixes:
        return []
    return parameter_shapes[max(suffixes, key=len)]


def _shard_along_axis(full_shape: Sequence[int], axis: int, flat: jax.Array) -> jax.Array:
    """Converts flat shards `[workers, n]` of an array to shards along one of its axes, `[workers, ...]`."""
    array = flat.reshape(-1)[: math.prod(full_shape)].reshape(full_shape)
    return jnp.stack(jnp.split(array, len(flat), axis))


def _check_origins(
    step: int,
    saved: list[Any],
    expected: list[Any],
    origins: Sequence[Origin],
    *,
    partial: bool,
) -> None:
    """Rejects a step that lacks a needed leaf, has an unused leaf, or has other shapes."""
    stored = {name: [shape, dtype] for name, shape, dtype in saved}
    used_names = migrations.collect_sources(origins) | (stored.keys() & migrations.LOSS_SCALE)
    missing_names = used_names - stored.keys()
    unused_names = stored.keys() - used_names
    if missing_names or (unused_names and not partial):
        checks.check_fits(step, saved, expected)
        raise Refused(f"step {step}: {sorted(missing_names | unused_names)[:3]} would be lost")

    # A leaf that is not computed must have the shape and the dtype of its source.
    sources = []
    targets = []
    for leaf, origin in zip(expected, origins, strict=True):
        if origin.sources and origin.compute is None:
            sources.append([leaf[0], *stored[origin.sources[0]]])
            targets.append(leaf)
    checks.check_fits(step, sources, targets)


def _describe_source(shape: Sequence[int], dtype: str, like: Any) -> jax.ShapeDtypeStruct:
    """Describes a stored source of `like`, with the sharding of `like` on all axes of equal size."""
    sharding = orbax_arrays.get_sharding(like)
    if isinstance(sharding, NamedSharding):
        axes = zip(shape, like.shape, [*sharding.spec, *[None] * len(like.shape)], strict=False)
        spec = PartitionSpec(*(axis if size == other else None for size, other, axis in axes))
        sharding = NamedSharding(sharding.mesh, spec)
    return jax.ShapeDtypeStruct(tuple(shape), jnp.dtype(dtype), sharding=sharding)


def _build_leaf(origin: Origin, arrays: Sequence[jax.Array], like: Any) -> jax.Array:
    if arrays and origin.compute is None:
        return arrays[0]
    compute = origin.compute or (lambda: jnp.zeros(like.shape, like.dtype))
    return jax.jit(compute, out_shardings=orbax_arrays.get_sharding(like))(*arrays)
