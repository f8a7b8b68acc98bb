"""Cosine transforms of the chunks of an array: of a flat one, or of blocks of matrices."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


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
        rows = jnp.pad(x.ravel(), (0, -x.size % chunk)).reshape(-1, chunk)
        return jnp.dot(rows, jnp.asarray(waves.T, x.dtype), precision="highest")

    def backward(components: jax.Array, like: Any) -> jax.Array:
        rows = jnp.dot(components, jnp.asarray(waves, components.dtype), precision="highest")
        return rows.ravel()[: like.size].reshape(like.shape)

    return Transform(forward, backward, lambda shape: chunk)


def block_dct(sides: tuple[int, int]) -> Transform:
    """The transform of blocks of the last two axes; each side is its axis's largest divisor up to `sides`."""

    def cut(shape: tuple[int, ...]) -> tuple[int, int, int, int, int]:
        """The shape in which blocks have their own axes: matrices, blocks, rows, blocks, columns."""
        height, width = shape[-2:] if len(shape) > 1 else (1, math.prod(shape))
        h, w = _divisor(height, sides[0]), _divisor(width, sides[1])
        return math.prod(shape[:-2]), height // h, h, width // w, w

    def waves(h: int, w: int, dtype: Any) -> tuple[jax.Array, jax.Array]:
        return jnp.asarray(dct_basis(h), dtype), jnp.asarray(dct_basis(w), dtype)

    def forward(x: jax.Array) -> jax.Array:
        shape = cut(x.shape)
        _, _, h, _, w = shape
        both = waves(h, w, x.dtype)
        blocks = jnp.einsum("mahbw,fh,gw->mabfg", x.reshape(shape), *both, precision="highest")
        return blocks.reshape(-1, h * w)

    def backward(components: jax.Array, like: Any) -> jax.Array:
        matrices, a, h, b, w = cut(like.shape)
        both = waves(h, w, components.dtype)
        blocks = components.reshape(matrices, a, b, h, w)
        x = jnp.einsum("mabfg,fh,gw->mahbw", blocks, *both, precision="highest")
        return x.reshape(like.shape)

    def size(shape: tuple[int, ...]) -> int:
        _, _, h, _, w = cut(shape)
        return h * w

    return Transform(forward, backward, size)


def _divisor(size: int, most: int) -> int:
    """The largest divisor of a size up to `most`."""
    return next(n for n in range(min(size, most) or 1, 0, -1) if size % n == 0)
