"""The part of a sharded array that one process holds, in host memory, where a thread can work on it."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.checkpoint import orbax_arrays
from jaxdist.sites.folder import pieces
from jaxdist.sites.folder.pieces import Box
from jaxdist.type_aliases import PyTree


class HostArray(NamedTuple):
    """This process's blocks of an array.

    Attributes:
      like: the shape, dtype and sharding of the whole array.
      blocks: the values in each box of this process. Until they are needed, they may still be on a device.
    """

    like: jax.ShapeDtypeStruct
    blocks: Mapping[Box, Any]


# Arrays by their paths. Keys are their data, and empty arrays are left out.
HostArrays = dict[str, HostArray]


def find_local_boxes(like: jax.ShapeDtypeStruct) -> set[Box]:
    """The whole array if this process has all its devices, and else the shards of this process."""
    if like.sharding.is_fully_addressable:
        return {pieces.full_box(like.shape)}
    return {*_find_device_boxes(like).values()}


def _find_device_boxes(like: jax.ShapeDtypeStruct) -> dict[Any, Box]:
    indices = like.sharding.addressable_devices_indices_map(like.shape)
    return {
        device: pieces.index_to_box(index or (), like.shape) for device, index in indices.items()
    }


def flatten_shapes(tree: PyTree) -> dict[str, jax.ShapeDtypeStruct]:
    """The field `like` of the `HostArrays` of a pytree of arrays or shapes."""
    named = orbax_arrays.leaves_with_paths(tree)
    targets = orbax_arrays.make_targets(dict(enumerate(x for _, x in named)))
    return {named[int(i)][0]: like for i, like in targets.items()}


def from_tree(tree: PyTree) -> HostArrays:
    """The blocks of a pytree of arrays. It starts no program that needs other devices."""
    named = orbax_arrays.leaves_with_paths(tree)
    return {
        name: _take_blocks(orbax_arrays.to_stored_data(leaf)) for name, leaf in named if leaf.size
    }


def _take_blocks(x: jax.Array) -> HostArray:
    like = jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)
    if x.is_fully_addressable:
        return HostArray(like, {pieces.full_box(x.shape): x})
    blocks = {
        pieces.index_to_box(shard.index, x.shape): shard.data for shard in x.addressable_shards
    }
    return HostArray(like, blocks)


def put_on_devices(arrays: HostArrays, like: PyTree) -> PyTree:
    """The inverse of `from_tree`. It empties `arrays`, so that the host does not hold all of them twice."""
    named = orbax_arrays.leaves_with_paths(like)
    data = {str(i): _put_array(arrays.pop(name)) for i, (name, x) in enumerate(named) if x.size}
    leaves = orbax_arrays.convert_to_leaves(data, dict(enumerate(x for _, x in named)))
    return jax.tree.unflatten(jax.tree.structure(like), leaves.values())


def _put_array(x: HostArray) -> jax.Array:
    whole = pieces.full_box(x.like.shape)
    shards = []
    for device, box in _find_device_boxes(x.like).items():
        block = x.blocks.get(box)
        if block is None:
            block = x.blocks[whole][pieces.box_to_index(box, whole)]
        shards.append(jax.device_put(block, device))
    jax.block_until_ready(shards)
    return jax.make_array_from_single_device_arrays(x.like.shape, x.like.sharding, shards)


# An array in slices has the shape `[rows, slices, ...]`, and only its rows are sharded.


def with_slices(like: jax.ShapeDtypeStruct, count: int) -> jax.ShapeDtypeStruct:
    """The shape of so many slices."""
    return like.update(shape=(like.shape[0], count, *like.shape[2:]))


def split(arrays: HostArrays, parts: Sequence[int]) -> dict[int, HostArrays]:
    """Some slices of arrays, by their numbers."""
    result: dict[int, HostArrays] = {part: {} for part in parts}
    for name, x in arrays.items():
        like = with_slices(x.like, 1)
        blocks = {(box[0], (0, 1), *box[2:]): np.asarray(block) for box, block in x.blocks.items()}
        for part in parts:
            sliced = {box: block[:, part : part + 1] for box, block in blocks.items()}
            result[part][name] = HostArray(like, sliced)
    return result


def join(parts: Sequence[HostArrays]) -> HostArrays:
    """The inverse of `split`, from all slices."""
    count = len(parts)
    result = {}
    for name, first in parts[0].items():
        blocks = {
            (box[0], (0, count), *box[2:]): np.concatenate([x[name].blocks[box] for x in parts], 1)
            for box in first.blocks
        }
        result[name] = HostArray(with_slices(first.like, count), blocks)
    return result
