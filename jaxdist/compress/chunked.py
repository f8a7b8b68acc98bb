"""Top-k in chunks, whose indices need few bits, with values of few bits.

Sarfi et al., Communication Efficient LLM Pre-training with SparseLoCo, 2025. arXiv:2508.15706
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist.compress.base import Compressor, normalized, require_floating
from jaxdist.compress.bits import pack_wide, unpack_wide
from jaxdist.compress.sparsify import scatter_rows
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import check_integer
from jaxdist.worker.flat import flatten, from_rows, map_rows, to_rows, unflatten
from jaxdist.worker.precision import upcast

EXAMPLE = "compress.chunked_top_k(64, chunk=4096, bits=2)"


def chunked_top_k(k: int, *, chunk: int, bits: int | None = None) -> Compressor:
    """Keeps the k entries of largest magnitude of every chunk of the flat array; the last chunk is shorter.

    Payload: `indices`, packed, of ceil(log2 chunk) bits each, and `values` in the array's dtype. With `bits`
    the values are packed too, and each chunk has one of `scales`. A value v is then a sign and a level q from
    1 to m = 2^(bits - 1), the nearest to m |v| / max |v|, and the scale is sum q |v| / sum q^2, which leaves
    the least error. An entry that is nearer to 0 is dropped: the largest one is sent once more in its place.

    64 of 4096 with 2 bits are 112 bytes and a scale, where float32 has 16,384: 141 times fewer. The chunks of
    the paper are tiles of 64 x 64 of a matrix, and it uses a different quantizer. Contractive; use it with
    error feedback. A mean over workers gathers all payloads. NaN makes its whole chunk NaN.

    Args:
      k: the number of entries to keep in each chunk.
      chunk: the number of entries in a chunk.
      bits: the bits per value, from 1 to 8. None means values stay as they are.

    Example:
      >>> x, compressor = jnp.array([3.0, -1.0, 0.0, -4.0, 1.0, 2.0]), chunked_top_k(1, chunk=4)
      >>> compressor.decode(compressor.encode(jax.random.key(0), x), x).tolist()
      [0.0, 0.0, 0.0, -4.0, 0.0, 2.0]
      >>> chunked_top_k(64, chunk=4096, bits=2).bytes(jax.ShapeDtypeStruct((4096,), jnp.float32))
      116
    """
    chunk = check_integer(EXAMPLE, chunk, what="a chunk", most=2**31)
    k = check_integer(EXAMPLE, k, what="a k", most=chunk)
    if bits is not None:
        bits = check_integer(EXAMPLE, bits, what="a number of bits", most=8)
    index_bits = (chunk - 1).bit_length()

    def sizes(size: int) -> tuple[int, int, int]:
        """The length of a chunk, the entries kept per chunk, and the entries kept in total."""
        length = max(min(chunk, size), 1)
        each = min(k, length)
        return length, each, size // length * each + min(each, size % length)

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        length, each, count = sizes(x.size)
        rows = to_rows(upcast(flatten(x)), length)
        values, indices, scales = map_rows(partial(_sparse, each=each, bits=bits), rows)
        if bits is None:
            payload = {"values": from_rows(values, count).astype(x.dtype)}
        else:
            payload = {"values": pack_wide(from_rows(values, count), bits=bits), "scales": scales}
        if index_bits:
            payload["indices"] = pack_wide(from_rows(indices, count), bits=index_bits)
        return payload

    def decode(payload: PyTree, like: Any) -> jax.Array:
        length, each, count = sizes(like.size)
        if bits is None:
            values = to_rows(payload["values"], each)
        else:
            codes, scales = unpack_wide(payload["values"], bits=bits, size=count), payload["scales"]
            levels = (1 - 2 * (codes & 1)) * ((codes >> 1) + 1)
            values = to_rows(levels, each).astype(scales.dtype) * scales[:, None]
        rows = values.astype(like.dtype)
        if index_bits:
            columns = unpack_wide(payload["indices"], bits=index_bits, size=count)
            rows = map_rows(
                partial(_dense, length=length), rows, to_rows(columns, each, fill=length)
            )
        return unflatten(from_rows(rows, like.size), like.shape)

    def error(size: int) -> float:
        length, each, _ = sizes(size)
        # The largest entry can be exact, and each other one is off by at most half a level.
        return 1 - (each if bits is None else max(1, each * (1 - each / 4**bits))) / length

    name = f"chunked_top_k({k}, chunk={chunk}{'' if bits is None else f', bits={bits}'})"
    return require_floating(
        Compressor(name, encode, decode, False, error, route="gather", shards=True)
    )


def _sparse(rows: jax.Array, *, each: int, bits: int | None) -> tuple[jax.Array, jax.Array, Any]:
    """The values or codes of the largest entries of each row, their columns, and the scales of codes."""
    # Ties go to the first entry, so padding is chosen last.
    indices = lax.top_k(jnp.abs(rows), each)[1]
    values = jnp.take_along_axis(rows, indices, axis=1)
    values = jnp.where(jnp.isfinite(rows).all(1, keepdims=True), values, jnp.nan)
    if bits is None:
        return values, indices, None
    # Not `indices[:, :1]`: XLA on CPU would then sort whole chunks, ten times as slowly.
    first = jnp.abs(rows).argmax(1, keepdims=True).astype(indices.dtype)
    codes, is_kept, scales = _quantized(values, bits)
    return codes, jnp.where(is_kept, indices, first), scales


def _dense(values: jax.Array, columns: jax.Array, *, length: int) -> jax.Array:
    """Rows with the values in their columns; a NaN fills its row."""
    rows = scatter_rows(values, columns, length=length)
    return jnp.where(jnp.isnan(values).any(1, keepdims=True), jnp.nan, rows)


def _quantized(values: jax.Array, bits: int) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Quantizes values `[chunks, k]`, the largest first: their codes, which of them are kept, and scales."""
    largest = jnp.abs(values[:, :1])
    parts = normalized(jnp.abs(values), largest)
    levels = jnp.round(parts * 2 ** (bits - 1))
    scales = largest[:, 0] * ((levels * parts).sum(1) / jnp.maximum(jnp.square(levels).sum(1), 1))
    codes = 2 * (jnp.maximum(levels, 1).astype(jnp.int32) - 1) + (values < 0).astype(jnp.int32)
    is_kept = levels > 0
    return jnp.where(is_kept, codes, codes[:, :1]), is_kept, scales
