"""Sparsifiers: keep the largest entries, random ones, or the largest frequencies.

Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, NeurIPS 2018. arXiv:1809.07599
Peng et al., DeMo: Decoupled Momentum Optimization, 2024. arXiv:2411.19870 (the cosine transform)
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.compress.base import Compressor, check_ratio, require_floating
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import check_integer
from jaxdist.worker import selection
from jaxdist.worker.flat import flatten, from_rows, map_rows, to_rows, unflatten
from jaxdist.worker.precision import upcast


def kept(ratio: float, size: int) -> int:
    """The number of entries of an array that are kept: at least one.

    >>> kept(0.01, 1000), kept(0.01, 5)
    (10, 1)
    """
    return min(size, max(1, round(ratio * size)))


def top_k(ratio: float) -> Compressor:
    """Keeps the k = max(1, round(ratio x size)) entries of largest magnitude; all others become 0.

    Payload: `values` [k] in the array's dtype and `indices` [k], uint8, uint16 or uint32 depending on the
    size of the array. Contractive with delta = k / size. The other entries are lost: use it with error
    feedback. A mean over workers gathers all payloads.

    Args:
      ratio: the fraction of entries to keep.

    Example:
      >>> x = jnp.array([3.0, -1.0, 0.0, -4.0])
      >>> top_k(0.5).decode(top_k(0.5).encode(jax.random.key(0), x), x).tolist(), top_k(0.5).bytes(x)
      ([3.0, 0.0, 0.0, -4.0], 10)
    """
    check_ratio("top_k(0.01)", ratio)

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        selection.check_size("jd.compress.top_k", x.size)
        flat = flatten(x)
        values, indices = selection.top_entries(flat, kept(ratio, flat.size))
        return {
            "values": _propagate_nan(values, flat),
            "indices": indices.astype(_index_dtype(flat.size)),
        }

    def decode(payload: PyTree, like: Any) -> jax.Array:
        return _scatter(payload["values"], payload["indices"], like)

    def error(size: int) -> float:
        return 1 - kept(ratio, size) / max(size, 1)

    return require_floating(
        Compressor(f"top_k({ratio:g})", encode, decode, False, error, route="gather", shards=True)
    )


def random_k(ratio: float) -> Compressor:
    """Keeps k = max(1, round(ratio x size)) random entries, scaled up; all others become 0.

    Payload: `values` [k] in the array's dtype, multiplied by size / k, and `seed`, uint32 [2], from which
    the receiver draws the same indices. Unbiased. If all workers use the same key, their indices agree, and
    a mean over workers is one all-reduce of `values`. The indices come from a permutation of the whole array,
    which every device of a worker computes, so FSDP does not reduce the memory that this needs.

    Args:
      ratio: the fraction of entries to keep.

    Example:
      >>> x = jnp.arange(1.0, 9.0)
      >>> y = random_k(0.25).decode(random_k(0.25).encode(jax.random.key(0), x), x)
      >>> int((y != 0).sum()), random_k(0.25).bytes(x)
      (2, 16)
    """
    check_ratio("random_k(0.01)", ratio)

    def places(seed: jax.Array, size: int) -> jax.Array:
        key = jax.random.wrap_key_data(seed, impl="threefry2x32")
        return jax.random.permutation(key, size)[: kept(ratio, size)]

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        selection.check_size("jd.compress.random_k", x.size)
        flat = x.ravel()
        seed = jax.random.bits(key, (2,), jnp.uint32)
        values = flat[places(seed, flat.size)] * (flat.size / max(kept(ratio, flat.size), 1))
        return {"values": _propagate_nan(values, flat), "seed": seed}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        return _scatter(payload["values"], places(payload["seed"], like.size), like)

    def error(size: int) -> float:
        return size / max(kept(ratio, size), 1) - 1

    return require_floating(
        Compressor(f"random_k({ratio:g})", encode, decode, True, error, route="sum")
    )


def dct_top_k(keep: int, *, chunk: int | tuple[int, int] = 64) -> Compressor:
    """Keeps the largest frequency components of every chunk of the array.

    Each chunk is transformed by the orthonormal DCT-II, and its `keep` components of largest magnitude are
    kept. Payload: `values` [chunks, keep] in at least float32 and `indices` [chunks, keep], uint8, uint16 or
    uint32 depending on the size of a chunk. Contractive with delta at least keep / size of a chunk.

    Args:
      keep: number of components to keep in each chunk; a smaller chunk keeps all.
      chunk: number of entries of the flat array that are transformed together, or (64, 64): the sides of
        blocks of the last two axes. A side that does not divide its axis becomes the next divisor below. A
        vector has chunks of up to the second side.

    Example:
      >>> compressor = dct_top_k(1, chunk=4)
      >>> x = jnp.ones(4)  # a single frequency
      >>> y = compressor.decode(compressor.encode(jax.random.key(0), x), x)
      >>> bool(jnp.allclose(y, x)), compressor.bytes(x)
      (True, 5)
      >>> dct_top_k(32, chunk=(64, 64)).bytes(jax.ShapeDtypeStruct((128, 64), jnp.float32))  # two blocks
      384
    """
    if isinstance(chunk, tuple):
        height, width = (
            check_integer("compress.dct_top_k(32, chunk=(64, 64))", side) for side in chunk
        )
        size, transform = height * width, block_dct((height, width))
    else:
        chunk = check_integer("compress.dct_top_k(8, chunk=64)", chunk)
        size, transform = chunk, flat_dct(chunk)
    keep = check_integer("compress.dct_top_k(8, chunk=64)", keep, most=size)

    def largest(components: jax.Array) -> tuple[jax.Array, jax.Array]:
        _, indices = lax.top_k(jnp.abs(components), min(keep, components.shape[1]))
        return jnp.take_along_axis(components, indices, axis=1), indices

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        values, indices = map_rows(largest, transform.forward(upcast(x)))
        each = transform.size(x.shape)
        return {"values": _propagate_nan(values, x), "indices": indices.astype(_index_dtype(each))}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        values, indices = payload["values"], payload["indices"].astype(jnp.int32)
        components = map_rows(
            partial(scatter_rows, length=transform.size(like.shape)), values, indices
        )
        return transform.backward(components, like).astype(like.dtype)

    return require_floating(
        Compressor(
            f"dct_top_k({keep}, chunk={chunk})",
            encode,
            decode,
            False,
            # If everything is kept, only the rounding error of the transform remains.
            lambda _: 1 - keep / size if keep < size else 1e-10,
            route="gather",
            shards=True,
        )
    )


def scatter_rows(values: jax.Array, columns: jax.Array, *, length: int) -> jax.Array:
    """Rows of zeros with the values `[rows, k]` in their columns; a column from `length` on is left out."""
    rows = jnp.arange(len(values), dtype=jnp.int32)[:, None]
    return jnp.zeros((len(values), length), values.dtype).at[rows, columns].set(values, mode="drop")


def _index_dtype(size: int) -> Any:
    return jnp.uint8 if size <= 1 << 8 else jnp.uint16 if size <= 1 << 16 else jnp.uint32


def _propagate_nan(values: jax.Array, x: jax.Array) -> jax.Array:
    """The values, or NaN if any entry of the array is not finite: that entry may have been dropped."""
    return jnp.where(jnp.isfinite(x).all(), values, jnp.full_like(values, jnp.nan))


def _scatter(values: jax.Array, indices: jax.Array, like: Any) -> jax.Array:
    """An array with the values at their indices and zeros elsewhere; all NaN if any value is."""
    flat = selection.from_entries(values.astype(like.dtype), indices.astype(jnp.int32), like.size)
    flat = jnp.where(jnp.isnan(values).any(), jnp.full_like(flat, jnp.nan), flat)
    return unflatten(flat, like.shape)


class Transform(NamedTuple):
    """An orthonormal transform of the chunks of an array, and its inverse.

    Attributes:
      forward: `forward(x)` -> the frequency components of each chunk, [chunks, components].
      backward: `backward(components, like)` -> an array with the shape of `like`.
      size: `size(shape)` -> the number of components of a chunk, for an array of that shape.
    """

    forward: Callable[[jax.Array], jax.Array]
    backward: Callable[[jax.Array, Any], jax.Array]
    size: Callable[[tuple[int, ...]], int]


def dct_basis(size: int) -> np.ndarray:
    """The orthonormal DCT-II as a matrix [frequencies, positions].

    >>> np.round(dct_basis(2), 3).tolist()
    [[0.707, 0.707], [0.707, -0.707]]
    """
    k, n = np.meshgrid(np.arange(size), np.arange(size), indexing="ij")
    waves = np.sqrt(2 / size) * np.cos(np.pi * (2 * n + 1) * k / (2 * size))
    waves[0] /= np.sqrt(2)
    return waves


def flat_dct(chunk: int) -> Transform:
    """The transform of chunks of the flattened array; the last chunk is padded with zeros."""
    waves = dct_basis(chunk)

    def forward(x: jax.Array) -> jax.Array:
        rows = to_rows(flatten(x), chunk)
        return jnp.dot(rows, jnp.asarray(waves.T, x.dtype), precision="highest")

    def backward(components: jax.Array, like: Any) -> jax.Array:
        rows = jnp.dot(components, jnp.asarray(waves, components.dtype), precision="highest")
        return unflatten(from_rows(rows, like.size), like.shape)

    return Transform(forward, backward, lambda shape: chunk)


def block_dct(sides: tuple[int, int]) -> Transform:
    """The transform of blocks of the last two axes; each side is its axis's largest divisor up to `sides`."""

    def cut(shape: tuple[int, ...]) -> tuple[int, int, int]:
        """The shape of a band, which is a row of blocks: its rows, its blocks, and their columns."""
        height, width = shape[-2:] if len(shape) > 1 else (1, math.prod(shape))
        h, w = _divisor(height, sides[0]), _divisor(width, sides[1])
        return h, max(width // w, 1), w

    def waves(h: int, w: int, dtype: Any) -> tuple[jax.Array, jax.Array]:
        return jnp.asarray(dct_basis(h), dtype), jnp.asarray(dct_basis(w), dtype)

    def forward(x: jax.Array) -> jax.Array:
        h, b, w = cut(x.shape)
        bands = to_rows(flatten(x), h * b * w).reshape(-1, h, b, w)
        blocks = jnp.einsum("ahbw,fh,gw->abfg", bands, *waves(h, w, x.dtype), precision="highest")
        return from_rows(blocks.reshape(-1, b, h * w), len(blocks) * b)

    def backward(components: jax.Array, like: Any) -> jax.Array:
        h, b, w = cut(like.shape)
        both = waves(h, w, components.dtype)
        blocks = to_rows(components, b).reshape(-1, b, h, w)
        bands = jnp.einsum("abfg,fh,gw->ahbw", blocks, *both, precision="highest")
        return unflatten(from_rows(bands.reshape(-1, h * b * w), like.size), like.shape)

    def size(shape: tuple[int, ...]) -> int:
        h, _, w = cut(shape)
        return h * w

    return Transform(forward, backward, size)


def _divisor(size: int, most: int) -> int:
    """The largest divisor of a size up to `most`."""
    return next(n for n in range(min(size, most) or 1, 0, -1) if size % n == 0)
