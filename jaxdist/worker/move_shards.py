"""Copies an array to another mesh, if need be through the host, one shard at a time.

For other devices, `jax.device_put` would assemble the whole array on the host, and cannot move it between
processes. On the same devices, XLA replicates it for many pairs of meshes.
"""

from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

# The start and the end of a shard along each dimension.
Box = tuple[tuple[int, int], ...]


def move_array(x: jax.Array, sharding: NamedSharding) -> jax.Array:
    """The array with another sharding; a process holds only its own shards and one more.

    All processes must call this function.
    """
    reshard = _compile_reshard(x.shape, x.dtype, x.sharding, sharding)
    if reshard is not None:
        return reshard(x)

    local_indices = sharding.addressable_devices_indices_map(x.shape).values()
    parts = {}
    for box in {_to_box(index, x.shape) for index in local_indices}:
        parts[box] = np.empty([end - start for start, end in box], x.dtype)

    for source, shard in _fetch_shards(x):
        for target, part in parts.items():
            part[_overlap(target, source)] = shard[_overlap(source, target)]
    return jax.make_array_from_callback(x.shape, sharding, lambda i: parts[_to_box(i, x.shape)])


@lru_cache(64)
def _compile_reshard(
    shape: tuple[int, ...], dtype: np.dtype, source: Any, target: Any
) -> jax.stages.Compiled | None:
    """A program that changes the sharding, if the devices are the same and it needs only a few shards."""
    devices = [*source.mesh.devices.flat] if hasattr(source, "mesh") else []
    if devices != [*target.mesh.devices.flat]:
        return None

    argument = jax.ShapeDtypeStruct(shape, dtype, sharding=source)
    try:
        program = jax.jit(lambda x: x, out_shardings=target).lower(argument).compile()
    except jax.errors.JaxRuntimeError:  # The compiler for TPUs rejects what does not fit.
        return None

    memory: Any = program.memory_analysis()
    shard_bytes = memory.argument_size_in_bytes + memory.output_size_in_bytes
    return program if memory.temp_size_in_bytes <= 2 * shard_bytes else None


def _to_box(index: Any, shape: tuple[int, ...]) -> Box:
    return tuple(part.indices(n)[:2] for part, n in zip(index, shape, strict=True))


def _overlap(box: Box, other: Box) -> tuple[slice, ...]:
    """The entries of a shard that another one has too."""
    slices = []
    for (origin, _), (start, end) in zip(box, other, strict=True):
        slices.append(slice(max(start - origin, 0), max(end - origin, 0)))
    return tuple(slices)


def _fetch_shards(x: jax.Array) -> Iterator[tuple[Box, np.ndarray]]:
    """Each distinct shard of an array, also those of other processes."""
    if x.is_fully_addressable or x.is_fully_replicated:
        shards = {_to_box(shard.index, x.shape): shard for shard in x.addressable_shards}
        for box, shard in shards.items():
            yield box, np.asarray(shard.data)
        return

    sharding: Any = x.sharding
    indices = sharding.devices_indices_map(x.shape)
    devices = sharding.mesh.devices.flat
    owners = {_to_box(indices[device], x.shape): i for i, device in enumerate(devices)}
    for box, owner in owners.items():
        yield box, np.asarray(_broadcast(sharding, x, owner).addressable_data(0))


@partial(jax.jit, static_argnums=0)
def _broadcast(sharding: NamedSharding, x: jax.Array, device: Any) -> jax.Array:
    """The shard of one device of the mesh, on all of them."""
    axes = sharding.mesh.axis_names
    replicated = PartitionSpec()

    def broadcast_shard(shard: jax.Array, device: jax.Array) -> jax.Array:
        term = jnp.where(lax.axis_index(axes) == device, shard, jnp.zeros_like(shard))
        return lax.psum(term, axes).astype(shard.dtype)

    broadcast = jax.shard_map(
        broadcast_shard,
        mesh=sharding.mesh,
        in_specs=(sharding.spec, replicated),
        out_specs=replicated,
    )
    return broadcast(x, device)
