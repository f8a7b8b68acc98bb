"""Writes and reads the arrays of a message, several files at a time; each process handles only its share."""

import functools
import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.checkpoint.host_copies import SMALL_BYTES
from jaxdist.processes import host_memory
from jaxdist.sites.folder import host_arrays, pieces
from jaxdist.sites.folder.host_arrays import HostArray, HostArrays
from jaxdist.sites.folder.pieces import Box, Leaf, Piece
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.storage import paths, transfers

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


def share_of(arrays: HostArrays, file_bytes: int) -> Share:
    """Copies this process's pieces to the host.

    Processes that hold the same shard split its files among them.
    """
    groups: dict[tuple[tuple[int, ...], ...], int] = {}
    leaves, local = [], []
    for name, (x, blocks) in arrays.items():
        shape = x.shape if x.sharding.is_fully_addressable else x.sharding.shard_shape(x.shape)
        grid = tuple(size // part for size, part in zip(x.shape, shape, strict=True))
        leaf = Leaf(name, x.shape, x.dtype.name, x.dtype.itemsize, grid, 0)
        holders = _holders(leaf._replace(name=""), x.sharding)
        shards = {next(leaf.shards(box))[0]: block for box, block in blocks.items()}
        leaves.append(leaf._replace(group=groups.setdefault(holders, len(groups))))
        local.append((holders, shards))
    files: dict[File, list[np.ndarray]] = {}
    all_pieces = pieces.pieces_of(leaves, file_bytes)
    for leaf, (holders, shards), each in zip(leaves, local, all_pieces, strict=True):
        for number, shard in shards.items():
            among = holders[number]
            mine = [x for x in each if among[x.file % len(among)] == jax.process_index()]
            if not mine:
                continue
            # If several hosts hold a shard, each copies only its own pieces.
            source = np.asarray(shard) if len(mine) == len(each) else shard
            for piece in mine:
                index = pieces.slices(piece.box, pieces.full_box(shard.shape))
                part = np.asarray(source[index])
                files.setdefault((leaf.group, number, piece.file), []).append(part)
    return Share(leaves, files)


@functools.lru_cache(1024)
def _holders(leaf: Leaf, sharding: jax.sharding.Sharding) -> tuple[tuple[int, ...], ...]:
    """The processes that hold each shard of an array."""
    if sharding.is_fully_addressable:
        return ((jax.process_index(),),)
    holders: dict[int, set[int]] = {}
    for device, index in sharding.devices_indices_map(tuple(leaf.shape)).items():
        number, _ = next(leaf.shards(pieces.box_of(index, leaf.shape)))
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
    packer = _codec(codec)

    def put(place: tuple[str, File]) -> None:
        data = b"".join(part.tobytes() for part in shares[place[0]].files.pop(place[1]))
        stored = shared.write(
            _name(*place), packer.compress(data, asbytes=True) if packer else data
        )
        if paths.is_remote(shared.root):
            hashes[_name(*place)] = hashlib.md5(stored, usedforsecurity=False).hexdigest()
        heartbeat()

    size_bytes = sum(
        part.nbytes for x in shares.values() for parts in x.files.values() for part in parts
    )
    transfers.each(put, [(prefix, file) for prefix, x in shares.items() for file in x.files])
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
    places, packer = {leaf.name: i for i, leaf in enumerate(leaves)}, _codec(codec)
    every, sizes = pieces.pieces_of(leaves, file_bytes), {}
    for piece in (piece for each in every for piece in each):
        sizes[leaves[piece.leaf].group, piece.file] = piece.offset + piece.size_bytes
    buffers: dict[str, dict[Box, np.ndarray]] = {}
    wanted: dict[File, list[tuple[Piece, Box, Box, np.ndarray]]] = {}
    for name, like in targets.items():
        leaf = leaves[places[name]] if name in places else None
        if leaf is None or (tuple(leaf.shape), leaf.dtype) != (like.shape, like.dtype.name):
            raise Invalid(f"it lacks {name} as {like.dtype}{list(like.shape)}")
        boxes = host_arrays.boxes(like)
        buffers[name] = {box: np.empty(pieces.shape_of(box), like.dtype) for box in boxes}
        for box, buffer in buffers[name].items():
            for number, origin in leaf.shards(box):
                for piece in every[places[name]]:
                    if (
                        pieces.overlap(box, place := pieces.shift_box(piece.box, origin))
                        is not None
                    ):
                        file = leaf.group, number, piece.file
                        wanted.setdefault(file, []).append((piece, place, box, buffer))

    def get(file: File) -> None:
        data = _content(shared, _name(prefix, file), packer, sizes[file[0], file[2]])
        for piece, place, box, buffer in wanted.pop(file):
            stored = np.frombuffer(data, np.uint8, piece.size_bytes, piece.offset)
            stored = stored.view(buffer.dtype).reshape(pieces.shape_of(place))
            common = pieces.overlap(box, place) or ()
            buffer[pieces.slices(common, box)] = stored[pieces.slices(common, place)]
        heartbeat()

    transfers.each(get, [*wanted])
    return {name: HostArray(like, buffers[name]) for name, like in targets.items()}


def _content(shared: Shared, name: str, packer: Any, size: int) -> Any:
    try:
        data = shared.read(name)
    except FileNotFoundError:
        raise Invalid(f"{shared.path(name)} is missing") from None
    return packer.decompress(data, size) if packer else data


def _name(prefix: str, file: File) -> str:
    return ".".join([prefix, *map(str, file)])


def _codec(name: str) -> Any:
    if not name:
        return None
    import pyarrow as pa

    return pa.Codec(name, 1)
