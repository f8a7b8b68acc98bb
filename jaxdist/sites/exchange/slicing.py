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
WIDTH, COMPRESSED_WIDTH = 2**8, 2**14
SHORTEST_COMPRESSED = 64  # A shorter row would be mostly padding, and is sent as it is.


def row_shape(size: int, slices: int, least: int) -> tuple[int, int]:
    """The rows and the width for an array. The usual numbers of devices divide the rows of a large one.

    >>> row_shape(100, 3, 256), row_shape(4096 * 4096, 8, 2**14)
    ((1, 34), (128, 16384))
    """
    length, rows = -(-size // slices), 1
    for factor in (2, 2, 2, math.gcd(size, 3), *[2] * 7):
        rows *= factor if length >= least * rows * factor else 1
    return rows, -(-length // rows)


def cut(x: jax.Array, slices: int, least: int = WIDTH) -> jax.Array:
    """An array as `[rows, slices, width]`, padded with zeros; call it inside a worker."""
    x = jax.random.key_data(x) if keys.is_key(x) else x
    rows, width = row_shape(x.size, slices, least)
    if not x.size:
        return jnp.zeros((rows, slices, 0), x.dtype)
    even = rows + -rows % layout.device_count() if rows > 1 else 1
    parts = layout.with_length(flat.to_parts(x, slices), even * width, 1).reshape(
        slices, even, width
    )
    return layout.with_length(parts.swapaxes(0, 1), rows) if rows > 1 else parts.swapaxes(0, 1)


def uncut(sliced: jax.Array, like: Any) -> jax.Array:
    """The inverse of `cut`."""
    if keys.is_key(like):
        data = uncut(sliced, jax.eval_shape(jax.random.key_data, like))
        return jax.random.wrap_key_data(data, impl=jax.random.key_impl(jnp.zeros((), like.dtype)))
    if not like.size:
        return jnp.zeros(like.shape, like.dtype)
    rows, slices, _ = sliced.shape
    parts = (layout.evened(sliced) if rows > 1 else sliced).swapaxes(0, 1).reshape(slices, -1)
    return flat.unflatten(layout.with_length(parts, -(-like.size // slices), 1), like.shape)


def by_rows(tree: PyTree, mesh: Mesh) -> PyTree:
    """Shards the rows over all devices that divide them, so that each process reads only its share."""

    def sharding(x: jax.Array) -> NamedSharding:
        names: list[str] = []
        for name in sorted(mesh.axis_names, key=lambda name: name == AXIS):
            if len(x) % math.prod(mesh.shape[a] for a in (*names, name)) == 0:
                names.append(name)
        return NamedSharding(mesh, PartitionSpec(tuple(names)))

    return jax.lax.with_sharding_constraint(tree, jax.tree.map(sharding, tree))


def row_like(like: Any, slices: int) -> jax.ShapeDtypeStruct:
    """The shape of what a compressor gets of an array."""
    return jax.ShapeDtypeStruct(row_shape(like.size, slices, COMPRESSED_WIDTH)[1:], like.dtype)


def in_slices(how: Compressor | Feedback, slices: int) -> Compressor | Feedback:
    """The same compression of each row of each slice."""
    compressor = how.compressor if isinstance(how, Feedback) else how

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        rows = cut(x, slices, COMPRESSED_WIDTH)
        seeds = jax.random.bits(key, (*rows.shape[:2], 2), np.uint32)
        return flat.map_rows(functools.partial(_encode_rows, compressor), seeds, rows)

    def decode(payload: PyTree, like: Any) -> jax.Array:
        (leaves, structure), row = jax.tree.flatten(payload), row_like(like, slices)
        return uncut(
            flat.map_rows(
                lambda *x: _decode_rows(compressor, row, structure.unflatten(x)), *leaves
            ),
            like,
        )

    sliced = compressor._replace(encode=encode, decode=decode, shards=True)
    return how._replace(compressor=sliced) if isinstance(how, Feedback) else sliced


def _encode_rows(compressor: Compressor, seeds: jax.Array, rows: jax.Array) -> PyTree:
    def encode(seed: jax.Array, row: jax.Array) -> PyTree:
        return compressor.encode(
            jax.random.fold_in(jax.random.fold_in(keys.key(0), seed[0]), seed[1]), row
        )

    return rows if rows.shape[2] < SHORTEST_COMPRESSED else jax.vmap(jax.vmap(encode))(seeds, rows)


def _decode_rows(compressor: Compressor, row: jax.ShapeDtypeStruct, payload: PyTree) -> jax.Array:
    if row.size < SHORTEST_COMPRESSED:
        return payload
    return jax.vmap(jax.vmap(lambda x: decode_array(compressor, x, row)))(payload)


_encoded, _decoded = (
    jax.jit(_encode_rows, static_argnums=0),
    jax.jit(_decode_rows, static_argnums=(0, 1)),
)


class SliceFormat(NamedTuple):
    """What the owner of a slice has to know of a message, which is a list with an entry for each array.

    Attributes:
      how: the compression of the sites.
      rows: `row_like` of each compressed entry. The entries after these are not compressed.
      seed: that of the training.
    """

    how: Compressor | Feedback | None
    rows: Sequence[jax.ShapeDtypeStruct]
    seed: int


def errors_like(like: list[PyTree], form: SliceFormat) -> list[jax.ShapeDtypeStruct]:
    """The shapes of what a second compression loses of a message, in slices."""
    firsts = (max(jax.tree.leaves(entry), key=lambda x: x.size) for entry in like)
    return [
        jax.ShapeDtypeStruct(
            (*x.shape[:2], *row.shape), np.promote_types(row.dtype, "f"), sharding=x.sharding
        )
        for x, row in zip(firsts, form.rows, strict=False)
    ]


class SliceMean:
    """The weighted mean of one slice of several messages, each of which is like `like`."""

    def __init__(self, like: list[PyTree], form: SliceFormat) -> None:
        self._form, self._weight, self._shapes = form, 0.0, host_arrays.shapes_of(like)
        self._compressor = form.how.compressor if isinstance(form.how, Feedback) else form.how
        self._errors = host_arrays.shapes_of(
            errors_like(like, form) if isinstance(form.how, Feedback) else []
        )
        names = iter(self._shapes)
        # An empty array is not stored, and stands for itself in place of its name.
        self._entries = jax.tree.map(lambda x: next(names) if x.size else x, like)
        self._totals: dict[
            tuple[int, tuple[int, int]], np.ndarray
        ] = {}  # By entry and range of rows.

    def add(self, arrays: HostArrays, weight: float) -> None:
        """Adds the slice of a message."""
        self._weight += weight
        for i, entry in enumerate(self._entries):
            stored = [arrays[name] for name in jax.tree.leaves(entry) if isinstance(name, str)]
            for rows, *_ in stored[0].blocks if stored else ():
                x = self._decode(i, jax.tree.map(functools.partial(_block, arrays, rows), entry))
                with np.errstate(all="ignore"):  # A mask among the statistics may be infinite.
                    x = weight * x.astype(np.promote_types(x.dtype, np.float32), copy=False)
                    self._totals[i, rows] = np.add(self._totals.get((i, rows), 0), x, out=x)

    def result(self, errors: HostArrays, *seeds: int) -> tuple[HostArrays, HostArrays]:
        """The mean in the format of a slice, and the next `errors` of its compression, with feedback."""
        how = self._form.how
        blocks, left = ({name: {} for name in x} for x in (self._shapes, self._errors))
        for (i, rows), total in self._totals.items():
            payload = mean = total / self._weight
            if i < len(self._form.rows):
                if isinstance(how, Feedback) and f"[{i}]" in errors:
                    mean += how.decay * _block(errors, rows, f"[{i}]")
                draw = np.random.default_rng([self._form.seed % 2**64, *seeds, i])
                bits = draw.integers(2**32, size=(rows[1], 1, 2), dtype=np.uint32)[rows[0] :]
                payload = _encoded(
                    self._compressor, *_on_host((bits, mean.astype(self._form.rows[i].dtype)))
                )
                if f"[{i}]" in left:
                    left[f"[{i}]"][_box(rows, mean)] = mean - self._decode(i, payload)
            for name, x in zip(*map(jax.tree.leaves, (self._entries[i], payload)), strict=True):
                if isinstance(name, str):
                    blocks[name][_box(rows, x)] = np.asarray(x, self._shapes[name].dtype)
        return _as_slice(self._shapes, blocks), _as_slice(self._errors, left)

    def _decode(self, i: int, payload: PyTree) -> np.ndarray:
        if i >= len(self._form.rows):
            return payload
        return np.asarray(_decoded(self._compressor, self._form.rows[i], _on_host(payload)))


def _as_slice(shapes: dict[str, jax.ShapeDtypeStruct], blocks: dict[str, Any]) -> HostArrays:
    return {
        name: HostArray(host_arrays.with_slices(x, 1), blocks[name]) for name, x in shapes.items()
    }


def _box(rows: tuple[int, int], like: Any) -> tuple[tuple[int, int], ...]:
    return rows, *((0, size) for size in like.shape[1:])


def _block(arrays: HostArrays, rows: tuple[int, int], name: Any) -> np.ndarray:
    if isinstance(name, str):
        return arrays[name].blocks[_box(rows, arrays[name].like)]
    return np.zeros((rows[1] - rows[0], 1, *name.shape[2:]), name.dtype)


def _on_host(tree: PyTree) -> PyTree:
    """An accelerator would first finish its step, but JAX_PLATFORMS may leave no other device."""
    platforms = jax.config.values["jax_platforms"] or "cpu"
    return jax.device_put(tree, jax.local_devices(backend="cpu" if "cpu" in platforms else None)[0])
