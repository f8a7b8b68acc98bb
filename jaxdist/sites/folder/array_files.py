"""Writes and reads the arrays of a message, several files at a time; each process handles only its share."""

import functools
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.checkpoint.host_copies import SMALL_BYTES
from jaxdist.sites.folder import host_arrays, pieces
from jaxdist.sites.folder.host_arrays import HostArray, HostArrays
from jaxdist.sites.folder.pieces import Box, Leaf, Piece
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.storage import paths, transfers
from jaxdist.utils import host_memory

ZSTD = "zstd"

File = tuple[int, int, int]  # The group, the shard, and the index among the files of that shard.


class Share(NamedTuple):
    """The pieces of some arrays that one process writes, in host memory.

    Attributes:
      leaves: all arrays.
      files: the pieces in each file of this process. `write` removes them, which frees their memory.
    """

    leaves: list[Leaf]
    files: dict[File, list[np.ndarray]]


class _Copy(NamedTuple):
    """A stored piece that overlaps a buffer of the reader. Both boxes refer to the whole array."""

    piece: Piece
    piece_box: Box
    buffer: np.ndarray
    buffer_box: Box


def copy_share(arrays: HostArrays, file_bytes: int) -> Share:
    """Copies this process's pieces to the host.

    Processes that hold the same shard split its files among them.
    """
    groups: dict[tuple[tuple[int, ...], ...], int] = {}
    leaves = []
    for name, (like, _) in arrays.items():
        leaf = _describe_leaf(like)
        group = groups.setdefault(_find_holders(leaf, like.sharding), len(groups))
        leaves.append(leaf._replace(name=name, group=group))
    holders_by_group = list(groups)

    files: dict[File, list[np.ndarray]] = {}
    for leaf, leaf_pieces in zip(leaves, pieces.divide_leaves(leaves, file_bytes), strict=True):
        for box, shard in arrays[leaf.name].blocks.items():
            number, _ = next(leaf.find_shards(box))
            holders = holders_by_group[leaf.group][number]
            for piece, values in _copy_own_pieces(shard, leaf_pieces, holders):
                files.setdefault((leaf.group, number, piece.file), []).append(values)
    return Share(leaves, files)


def _describe_leaf(like: jax.ShapeDtypeStruct) -> Leaf:
    """A leaf without its name and its group. An array of a single process counts as one shard."""
    shard_shape = like.shape
    if not like.sharding.is_fully_addressable:
        shard_shape = like.sharding.shard_shape(like.shape)
    grid = tuple(size // part for size, part in zip(like.shape, shard_shape, strict=True))
    return Leaf("", like.shape, like.dtype.name, like.dtype.itemsize, grid, group=0)


def _copy_own_pieces(
    shard: jax.Array | np.ndarray, all_pieces: list[Piece], holders: Sequence[int]
) -> Iterator[tuple[Piece, np.ndarray]]:
    own_pieces = [x for x in all_pieces if holders[x.file % len(holders)] == jax.process_index()]
    # If several hosts hold a shard, each copies only its own pieces.
    if len(own_pieces) == len(all_pieces):
        shard = np.asarray(shard)
    for piece in own_pieces:
        index = pieces.box_to_index(piece.box, pieces.full_box(shard.shape))
        yield piece, np.asarray(shard[index])


@functools.lru_cache(1024)
def _find_holders(leaf: Leaf, sharding: jax.sharding.Sharding) -> tuple[tuple[int, ...], ...]:
    """The processes that hold each shard of an array."""
    if sharding.is_fully_addressable:
        return ((jax.process_index(),),)
    holders: dict[int, set[int]] = {}
    for device, index in sharding.devices_indices_map(tuple(leaf.shape)).items():
        number, _ = next(leaf.find_shards(pieces.index_to_box(index, leaf.shape)))
        holders.setdefault(number, set()).add(device.process_index)
    return tuple(tuple(sorted(holders[number])) for number in sorted(holders))


def write(
    shared: Shared, shares: Mapping[str, Share], *, codec: str, heartbeat: Callable[[], None]
) -> dict[str, str]:
    """Writes the files of this process; `shares` are given by the prefixes of their names.

    Returns:
      In object storage, the MD5 hash of each file, by its name.
    """
    hashes: dict[str, str] = {}
    compressor = _load_codec(codec)

    def write_file(location: tuple[str, File]) -> None:
        prefix, file = location
        name = _name_file(prefix, file)
        data = b"".join(part.tobytes() for part in shares[prefix].files.pop(file))
        if compressor:
            data = compressor.compress(data, asbytes=True)
        stored = shared.write(name, data)
        if paths.is_remote(shared.root):
            hashes[name] = hashlib.md5(stored, usedforsecurity=False).hexdigest()
        heartbeat()

    locations = []
    size_bytes = 0
    for prefix, share in shares.items():
        for file in share.files:
            locations.append((prefix, file))
            size_bytes += sum(part.nbytes for part in share.files[file])

    transfers.for_each(write_file, locations)
    if size_bytes > SMALL_BYTES:
        host_memory.release()
    return hashes


def read(
    shared: Shared,
    prefix: str,
    leaves: Sequence[Leaf],
    targets: Mapping[str, jax.ShapeDtypeStruct],
    *,
    codec: str,
    file_bytes: int,
    heartbeat: Callable[[], None],
) -> HostArrays:
    """Reads this process's shards of some arrays, without waiting for other processes.

    Raises:
      Invalid: a file is missing or invalid, or the message has other arrays.
    """
    compressor = _load_codec(codec)
    leaves_by_name = {leaf.name: leaf for leaf in leaves}
    pieces_by_name: dict[str, list[Piece]] = {}
    file_sizes: dict[
        tuple[int, int], int
    ] = {}  # By group and index, which is the same for all shards.
    for leaf, leaf_pieces in zip(leaves, pieces.divide_leaves(leaves, file_bytes), strict=True):
        pieces_by_name[leaf.name] = leaf_pieces
        for piece in leaf_pieces:
            file_sizes[leaf.group, piece.file] = piece.offset + piece.size_bytes

    arrays: HostArrays = {}
    copies: dict[File, list[_Copy]] = {}
    for name, like in targets.items():
        leaf = leaves_by_name.get(name)
        if leaf is None or (tuple(leaf.shape), leaf.dtype) != (like.shape, like.dtype.name):
            raise Invalid(f"it lacks {name} as {like.dtype}{list(like.shape)}")
        boxes = host_arrays.find_local_boxes(like)
        buffers = {box: np.empty(pieces.box_shape(box), like.dtype) for box in boxes}
        arrays[name] = HostArray(like, buffers)
        for file, copy in _plan_copies(leaf, pieces_by_name[name], buffers):
            copies.setdefault(file, []).append(copy)

    def read_file(file: File) -> None:
        group, _, index = file
        data = _read_content(shared, _name_file(prefix, file), compressor, file_sizes[group, index])
        for piece, piece_box, buffer, buffer_box in copies.pop(file):
            stored = np.frombuffer(data, np.uint8, piece.size_bytes, piece.offset)
            stored = stored.view(buffer.dtype).reshape(pieces.box_shape(piece_box))
            common = pieces.intersect(buffer_box, piece_box) or ()
            buffer[pieces.box_to_index(common, buffer_box)] = stored[
                pieces.box_to_index(common, piece_box)
            ]
        heartbeat()

    transfers.for_each(read_file, list(copies))
    return arrays


def _plan_copies(
    leaf: Leaf, leaf_pieces: list[Piece], buffers: Mapping[Box, np.ndarray]
) -> Iterator[tuple[File, _Copy]]:
    for buffer_box, buffer in buffers.items():
        for number, origin in leaf.find_shards(buffer_box):
            for piece in leaf_pieces:
                piece_box = pieces.shift_box(piece.box, origin)
                if pieces.intersect(buffer_box, piece_box) is not None:
                    file = (leaf.group, number, piece.file)
                    yield file, _Copy(piece, piece_box, buffer, buffer_box)


def _read_content(shared: Shared, name: str, compressor: Any, size: int) -> bytes | memoryview:
    try:
        data = shared.read(name)
    except FileNotFoundError:
        raise Invalid(f"{shared.path(name)} is missing") from None
    return compressor.decompress(data, size) if compressor else data


def _name_file(prefix: str, file: File) -> str:
    return ".".join([prefix, *map(str, file)])


def _load_codec(name: str) -> Any:
    if not name:
        return None
    import pyarrow as pa

    return pa.Codec(name, 1)
