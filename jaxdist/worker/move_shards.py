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


def moved(x: jax.Array, where: NamedSharding) -> jax.Array:
    """The array with another sharding; a process holds only its own shards and one more.

    All processes must call this function.
    """
    if (program := _on_devices(x.shape, x.dtype, x.sharding, where)) is not None:
        return program(x)
    wanted = {_box(i, x.shape) for i in where.addressable_devices_indices_map(x.shape).values()}
    parts = {box: np.empty([end - start for start, end in box], x.dtype) for box in wanted}
    for source, shard in _shards(x):
        for target, part in parts.items():
            part[_overlap(target, source)] = shard[_overlap(source, target)]
    return jax.make_array_from_callback(x.shape, where, lambda i: parts[_box(i, x.shape)])


@lru_cache(64)
def _on_devices(shape: tuple[int, ...], dtype: Any, source: Any, target: Any) -> Any:
    """A program that changes the sharding, if the devices are the same and it needs only a few shards."""
    devices = [*source.mesh.devices.flat] if hasattr(source, "mesh") else []
    if devices != [*target.mesh.devices.flat]:
        return None
    given = jax.ShapeDtypeStruct(shape, dtype, sharding=source)
    try:
        program = jax.jit(lambda x: x, out_shardings=target).lower(given).compile()
    except jax.errors.JaxRuntimeError:  # The compiler for TPUs rejects what does not fit.
        return None
    memory: Any = program.memory_analysis()
    held = memory.argument_size_in_bytes + memory.output_size_in_bytes
    return program if memory.temp_size_in_bytes <= 2 * held else None


def _box(index: Any, shape: tuple[int, ...]) -> Box:
    return tuple(part.indices(n)[:2] for part, n in zip(index, shape, strict=True))


def _overlap(box: Box, other: Box) -> tuple[slice, ...]:
    """The entries of a shard that another one has too."""
    pairs = zip(box, other, strict=True)
    return tuple(slice(max(start - at, 0), max(end - at, 0)) for (at, _), (start, end) in pairs)


def _shards(x: jax.Array) -> Iterator[tuple[Box, np.ndarray]]:
    """Each distinct shard of an array, also those of other processes."""
    if x.is_fully_addressable or x.is_fully_replicated:
        for box, shard in {_box(s.index, x.shape): s for s in x.addressable_shards}.items():
            yield box, np.asarray(shard.data)
        return
    where: Any = x.sharding
    indices, devices = where.devices_indices_map(x.shape), where.mesh.devices.flat
    for box, number in {_box(indices[d], x.shape): i for i, d in enumerate(devices)}.items():
        yield box, np.asarray(_broadcast(where, x, number).addressable_data(0))


@partial(jax.jit, static_argnums=0)
def _broadcast(where: NamedSharding, x: jax.Array, device: Any) -> jax.Array:
    """The shard of one device of the mesh, on all of them."""
    axes, whole = where.mesh.axis_names, PartitionSpec()

    def of_device(shard: jax.Array, device: jax.Array) -> jax.Array:
        mine = jnp.where(lax.axis_index(axes) == device, shard, jnp.zeros_like(shard))
        return lax.psum(mine, axes).astype(shard.dtype)

    specs: Any = {"in_specs": (where.spec, whole), "out_specs": whole}
    return jax.shard_map(of_device, mesh=where.mesh, **specs)(x, device)
