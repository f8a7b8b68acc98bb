"""Splits an array into one part for each worker, without passing padding to the compressor.

Each part has ceil(size / W) entries; the last ones may have fewer, or none. XLA needs equal shapes, so the
payload of a short part is padded, not its entries. Padding the entries with zeros would, for example,
decrease their mean magnitude.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.compress.base import Compressor
from jaxdist.type_aliases import PyTree


class Parts(NamedTuple):
    """How an array is split.

    Attributes:
      like: shape [part] and dtype of a full part.
      full: the number of full parts, which come first.
      rest: the number of entries of the next part, possibly 0; all later parts are empty.
      workers: the number of parts.
    """

    like: jax.ShapeDtypeStruct
    full: int
    rest: int
    workers: int

    def astype(self, dtype: Any) -> "Parts":
        """The same split of an array of another dtype."""
        return self._replace(like=jax.ShapeDtypeStruct(self.like.shape, dtype))


def parts_of(x: Any, workers: int) -> Parts:
    """Splits an array into one part for each worker.

    >>> parts = parts_of(jnp.zeros(11), 4)
    >>> parts.like.shape, parts.full, parts.rest
    ((3,), 3, 2)
    """
    part = -(-x.size // workers)
    full, rest = divmod(x.size, part) if part else (workers, 0)
    return Parts(jax.ShapeDtypeStruct((part,), x.dtype), full, rest, workers)


def encode_each(compressor: Compressor, keys: jax.Array, x: jax.Array, parts: Parts) -> PyTree:
    """The payload of every part of an array: leaves `[workers, ...]`.

    Args:
      compressor: encodes the parts.
      keys: `[workers]`, one for each part.
      x: the array.
      parts: how it is split.
    """
    (size,), flat = parts.like.shape, x.ravel()
    end = parts.full * size
    rows = [jax.vmap(compressor.encode)(keys[: parts.full], flat[:end].reshape(parts.full, size))]
    if parts.rest:
        short = compressor.encode(keys[parts.full], flat[end:])
        rows.append(jax.tree.map(lambda p: p[None], _pad_payload(compressor, short, parts)))

    def stacked(*payloads: jax.Array) -> jax.Array:
        joined = jnp.concatenate(payloads)
        return jnp.pad(joined, [(0, parts.workers - len(joined)), *[(0, 0)] * (joined.ndim - 1)])

    return jax.tree.map(stacked, *rows)


def decode_each(compressor: Compressor, payloads: PyTree, parts: Parts) -> jax.Array:
    """Decodes the payloads of all parts into the flat array."""
    full = jax.tree.map(lambda p: p[: parts.full], payloads)
    decoded = jax.vmap(lambda p: compressor.decode(p, parts.like))(full).ravel()
    if not parts.rest:
        return decoded
    short = jax.tree.map(lambda p: p[parts.full], payloads)
    return jnp.concatenate([decoded, _decode_short(compressor, short, parts)])


def encode_part(compressor: Compressor, key: jax.Array, x: jax.Array, parts: Parts, me: Any) -> Any:
    """The payload of part `me` (traced), with entries `x` of shape `[part]`."""
    payload = compressor.encode(key, x)
    if not parts.rest:
        return payload
    short = _pad_payload(compressor, compressor.encode(key, x[: parts.rest]), parts)
    return jax.tree.map(lambda a, b: jnp.where(me == parts.full, b, a), payload, short)


def decode_part(compressor: Compressor, payload: PyTree, parts: Parts, me: Any) -> jax.Array:
    """Decodes the payload of part `me` (traced) into shape `[part]`, with zeros after its last entry."""
    (size,) = parts.like.shape
    decoded = compressor.decode(payload, parts.like)
    if parts.rest:
        short = jnp.pad(_decode_short(compressor, payload, parts), (0, size - parts.rest))
        decoded = jnp.where(me == parts.full, short, decoded)
    filled = parts.full + (parts.rest > 0)
    return decoded if filled == parts.workers else jnp.where(me < filled, decoded, 0)


def _short_shape(parts: Parts) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct((parts.rest,), parts.like.dtype)


def _payload_shapes(compressor: Compressor, like: jax.ShapeDtypeStruct) -> PyTree:
    return jax.eval_shape(compressor.encode, jax.eval_shape(lambda: jax.random.key(0)), like)


def _pad_payload(compressor: Compressor, payload: PyTree, parts: Parts) -> PyTree:
    """Pads the payload of the short part to the shapes of that of a full one."""

    def filled(x: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
        if x.shape == like.shape:
            return x
        return jnp.pad(x, [(0, b - a) for a, b in zip(x.shape, like.shape, strict=True)])

    return jax.tree.map(filled, payload, _payload_shapes(compressor, parts.like))


def _decode_short(compressor: Compressor, payload: PyTree, parts: Parts) -> jax.Array:
    """Decodes a padded payload of the short part into shape `[rest]`."""

    def unpadded(x: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
        return x[tuple(slice(n) for n in like.shape)]

    like = _short_shape(parts)
    return compressor.decode(
        jax.tree.map(unpadded, payload, _payload_shapes(compressor, like)), like
    )
