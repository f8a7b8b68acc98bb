"""Cuts arrays into one slice for each site, and averages such a slice on the host.

An array becomes `[rows, slices, width]`. The shape depends only on its size, so sites with any devices agree
on it. Each row is compressed by itself, so a process can average its rows without the others.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_array
from jaxdist.sites.folder import host_arrays
from jaxdist.sites.folder.host_arrays import HostArray, HostArrays
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys
from jaxdist.worker import flat, layout
from jaxdist.worker.scope import AXIS

# The least width of a row. A compressor pads each row to whole blocks, so it needs longer ones.
WIDTH = 2**8
COMPRESSED_WIDTH = 2**14
SHORTEST_COMPRESSED = 64  # A shorter row would be mostly padding, and is sent as it is.


def choose_row_shape(size: int, slices: int, min_width: int) -> tuple[int, int]:
    """The rows and the width for an array. The usual numbers of devices divide the rows of a large one.

    >>> choose_row_shape(100, 3, 256), choose_row_shape(4096 * 4096, 8, 2**14)
    ((1, 34), (128, 16384))
    """
    length = -(-size // slices)
    rows = 1
    for factor in (2, 2, 2, math.gcd(size, 3), *[2] * 7):
        if length >= min_width * rows * factor:
            rows *= factor
    return rows, -(-length // rows)


def cut(x: jax.Array, slices: int, min_width: int = WIDTH) -> jax.Array:
    """An array as `[rows, slices, width]`, padded with zeros; call it inside a worker."""
    x = jax.random.key_data(x) if keys.is_key(x) else x
    rows, width = choose_row_shape(x.size, slices, min_width)
    if not x.size:
        return jnp.zeros((rows, slices, 0), x.dtype)

    # The devices have to divide the rows while they are transposed.
    padding = -rows % layout.device_count() if rows > 1 else 0
    parts = layout.with_length(flat.to_parts(x, slices), (rows + padding) * width, 1)
    sliced = parts.reshape(slices, rows + padding, width).swapaxes(0, 1)
    return layout.with_length(sliced, rows) if rows > 1 else sliced


def uncut(sliced: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """The inverse of `cut`."""
    if keys.is_key(like):
        data = uncut(sliced, jax.eval_shape(jax.random.key_data, like))
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(jnp.zeros((), like.dtype)))
    if not like.size:
        return jnp.zeros(like.shape, like.dtype)

    rows, slices, _ = sliced.shape
    if rows > 1:
        sliced = layout.pad_to_devices(sliced)
    parts = sliced.swapaxes(0, 1).reshape(slices, -1)
    slice_length = -(-like.size // slices)
    return flat.unflatten(layout.with_length(parts, slice_length, 1), like.shape)


def shard_rows(tree: PyTree, mesh: Mesh) -> PyTree:
    """Shards the rows over all devices that divide them, so that each process reads only its share."""

    def choose_sharding(x: jax.Array) -> NamedSharding:
        names: list[str] = []
        for name in sorted(mesh.axis_names, key=lambda name: name == AXIS):
            if len(x) % math.prod(mesh.shape[a] for a in (*names, name)) == 0:
                names.append(name)
        return NamedSharding(mesh, PartitionSpec(tuple(names)))

    return jax.lax.with_sharding_constraint(tree, jax.tree.map(choose_sharding, tree))


def row_like(like: jax.ShapeDtypeStruct, slices: int) -> jax.ShapeDtypeStruct:
    """The shape of what a compressor gets of an array."""
    _, width = choose_row_shape(like.size, slices, COMPRESSED_WIDTH)
    return jax.ShapeDtypeStruct((width,), like.dtype)


def compress_by_rows(compression: Compressor | Feedback, slices: int) -> Compressor | Feedback:
    """The same compression of each row of each slice."""
    compressor = compression.compressor if isinstance(compression, Feedback) else compression

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        rows = cut(x, slices, COMPRESSED_WIDTH)
        seeds = jax.random.bits(key, (*rows.shape[:2], 2), np.uint32)
        return flat.map_rows(functools.partial(_encode_rows, compressor), seeds, rows)

    def decode(payload: PyTree, like: jax.ShapeDtypeStruct) -> jax.Array:
        leaves, structure = jax.tree.flatten(payload)
        row = row_like(like, slices)

        def decode_shard(*leaves: jax.Array) -> jax.Array:
            return _decode_rows(compressor, row, structure.unflatten(leaves))

        return uncut(flat.map_rows(decode_shard, *leaves), like)

    sliced = compressor._replace(encode=encode, decode=decode, shards=True)
    return compression._replace(compressor=sliced) if isinstance(compression, Feedback) else sliced


def _encode_rows(compressor: Compressor, seeds: jax.Array, rows: jax.Array) -> PyTree:
    def encode(seed: jax.Array, row: jax.Array) -> PyTree:
        key = jax.random.fold_in(keys.key(0), seed[0])
        key = jax.random.fold_in(key, seed[1])
        return compressor.encode(key, row)

    if rows.shape[2] < SHORTEST_COMPRESSED:
        return rows
    return jax.vmap(jax.vmap(encode))(seeds, rows)


def _decode_rows(compressor: Compressor, row: jax.ShapeDtypeStruct, payload: PyTree) -> jax.Array:
    if row.size < SHORTEST_COMPRESSED:
        return payload
    return jax.vmap(jax.vmap(lambda x: decode_array(compressor, x, row)))(payload)


_jitted_encode_rows = jax.jit(_encode_rows, static_argnums=0)
_jitted_decode_rows = jax.jit(_decode_rows, static_argnums=(0, 1))


class SliceFormat(NamedTuple):
    """What the owner of a slice has to know of a message, which is a list with an entry for each array.

    Attributes:
      compression: the compression of the sites.
      rows: `row_like` of each compressed entry. The entries after these are not compressed.
      seed: that of the training.
    """

    compression: Compressor | Feedback | None
    rows: Sequence[jax.ShapeDtypeStruct]
    seed: int


def errors_like(like: list[PyTree], slice_format: SliceFormat) -> list[jax.ShapeDtypeStruct]:
    """The shapes of what a second compression loses of a message, in slices."""
    shapes = []
    for entry, row in zip(like, slice_format.rows, strict=False):
        largest = max(jax.tree.leaves(entry), key=lambda x: x.size)
        shape = (*largest.shape[:2], *row.shape)
        dtype = np.promote_types(row.dtype, np.float32)
        shapes.append(jax.ShapeDtypeStruct(shape, dtype, sharding=largest.sharding))
    return shapes


class SliceMean:
    """The weighted mean of one slice of several messages, each of which is like `like`."""

    def __init__(self, like: list[PyTree], slice_format: SliceFormat) -> None:
        self._format = slice_format
        self._shapes = host_arrays.flatten_shapes(like)
        self._compressor = slice_format.compression
        self._error_shapes: dict[str, jax.ShapeDtypeStruct] = {}
        if isinstance(slice_format.compression, Feedback):
            self._compressor = slice_format.compression.compressor
            self._error_shapes = host_arrays.flatten_shapes(errors_like(like, slice_format))

        names = iter(self._shapes)
        # An empty array is not stored, and stands for itself in place of its name.
        self._entries = jax.tree.map(lambda x: next(names) if x.size else x, like)
        # The keys are an entry and a range of rows.
        self._totals: dict[tuple[int, tuple[int, int]], np.ndarray] = {}
        self._weight = 0.0

    def add(self, arrays: HostArrays, weight: float) -> None:
        """Adds the slice of a message."""
        self._weight += weight
        for i, entry in enumerate(self._entries):
            stored = [arrays[name] for name in jax.tree.leaves(entry) if isinstance(name, str)]
            if not stored:
                continue
            for rows, *_ in stored[0].blocks:
                payload = jax.tree.map(functools.partial(_get_block, arrays, rows), entry)
                x = self._decode(i, payload)
                with np.errstate(all="ignore"):  # A mask among the statistics may be infinite.
                    x = weight * x.astype(np.promote_types(x.dtype, np.float32), copy=False)
                    self._totals[i, rows] = np.add(self._totals.get((i, rows), 0), x, out=x)

    def encode(self, errors: HostArrays, *seeds: int) -> tuple[HostArrays, HostArrays]:
        """The mean in the format of a slice, and the next `errors` of its compression, with feedback."""
        compression = self._format.compression
        blocks = {name: {} for name in self._shapes}
        error_blocks = {name: {} for name in self._error_shapes}
        for (i, rows), total in self._totals.items():
            mean = total / self._weight
            error_name = f"[{i}]"
            if isinstance(compression, Feedback) and error_name in errors:
                mean += compression.decay * _get_block(errors, rows, error_name)
            payload = self._compress(i, rows, mean, seeds)
            if error_name in error_blocks:
                error_blocks[error_name][_make_box(rows, mean)] = mean - self._decode(i, payload)

            names = jax.tree.leaves(self._entries[i])
            for name, x in zip(names, jax.tree.leaves(payload), strict=True):
                if isinstance(name, str):
                    blocks[name][_make_box(rows, x)] = np.asarray(x, self._shapes[name].dtype)
        return _make_slice(self._shapes, blocks), _make_slice(self._error_shapes, error_blocks)

    def _compress(
        self, i: int, rows: tuple[int, int], mean: np.ndarray, seeds: Sequence[int]
    ) -> PyTree:
        if i >= len(self._format.rows):
            return mean
        # The seed of a row must not depend on which process holds it.
        start, stop = rows
        rng = np.random.default_rng([self._format.seed % 2**64, *seeds, i])
        row_seeds = rng.integers(2**32, size=(stop, 1, 2), dtype=np.uint32)[start:]
        values = mean.astype(self._format.rows[i].dtype)
        return _jitted_encode_rows(self._compressor, _put_on_cpu(row_seeds), _put_on_cpu(values))

    def _decode(self, i: int, payload: PyTree) -> np.ndarray:
        if i >= len(self._format.rows):
            return payload
        return np.asarray(
            _jitted_decode_rows(self._compressor, self._format.rows[i], _put_on_cpu(payload))
        )


def _make_slice(shapes: dict[str, jax.ShapeDtypeStruct], blocks: dict[str, Any]) -> HostArrays:
    return {
        name: HostArray(host_arrays.with_slices(x, 1), blocks[name]) for name, x in shapes.items()
    }


def _make_box(
    rows: tuple[int, int], like: np.ndarray | jax.ShapeDtypeStruct
) -> tuple[tuple[int, int], ...]:
    return rows, *((0, size) for size in like.shape[1:])


def _get_block(
    arrays: HostArrays, rows: tuple[int, int], name: str | jax.ShapeDtypeStruct
) -> np.ndarray:
    if isinstance(name, str):
        return arrays[name].blocks[_make_box(rows, arrays[name].like)]
    return np.zeros((rows[1] - rows[0], 1, *name.shape[2:]), name.dtype)


def _put_on_cpu(tree: PyTree) -> PyTree:
    """An accelerator would first finish its step, but JAX_PLATFORMS may leave no other device."""
    platforms = jax.config.values["jax_platforms"] or "cpu"
    backend = "cpu" if "cpu" in platforms else None
    return jax.device_put(tree, jax.local_devices(backend=backend)[0])
