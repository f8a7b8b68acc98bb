"""Quantizers: casts to smaller dtypes, and stochastic rounding to a few levels."""

import math
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.compress import bits
from jaxdist.compress.base import Compressor, normalized, require_floating
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import check_integer
from jaxdist.worker.flat import flatten, from_rows, to_rows, unflatten
from jaxdist.worker.precision import upcast


def cast(dtype: Any, summed: bool = False) -> Compressor:
    """Casts to a smaller floating-point dtype, rounding to the nearest value.

    Payload: `values` in that dtype. If its range is smaller than that of the array's dtype (float16 and
    float8 for float32), also `scale`, one number: the array is scaled by its largest magnitude to fill the
    range. Otherwise values that are too large are clipped to the largest finite one. Contractive: the error
    is that of one rounding.

    Args:
      dtype: a floating-point type, for example `jnp.bfloat16` or `jnp.float8_e4m3fn`.
      summed: whether the network adds the messages in that dtype, in one all-reduce, as most scripts for
        accelerators do. It is the fastest, and each of the additions rounds. Otherwise every worker averages
        one part of all arrays in float32, and sends it to all.

    Example:
      >>> compressor = cast(jnp.bfloat16)
      >>> x = jnp.array([1.0, 2.001])
      >>> compressor.decode(compressor.encode(jax.random.key(0), x), x).tolist(), compressor.bytes(x)
      ([1.0, 2.0], 4)
    """
    if not jnp.issubdtype(dtype, jnp.floating):
        raise Refused(
            f"jd.compress.cast needs a floating-point dtype and was given {dtype!r}; "
            "write jd.compress.cast(jnp.bfloat16), or jd.compress.int8() to send 8-bit integers"
        )
    to = jnp.finfo(dtype)
    top = float(to.max) / 2
    if summed and to.maxexp < jnp.finfo(jnp.float32).maxexp:
        raise Refused(
            f"jd.compress.cast({jnp.dtype(dtype).name}, summed=True): sums could leave the range of that "
            "dtype; write jd.compress.cast(jnp.bfloat16, summed=True)"
        )

    def scaled(x: Any) -> bool:
        return not summed and to.maxexp < jnp.finfo(x.dtype).maxexp  # scales cannot be summed

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        if scaled(x):
            x = upcast(x)
            scale = jnp.abs(x).max(initial=0)
            return {"values": (normalized(x, scale) * top).astype(dtype), "scale": scale}
        if jnp.finfo(x.dtype).bits <= to.bits:
            return {"values": x.astype(dtype)}
        # Clip to the largest finite value, where rounding would return infinity.
        largest = jnp.asarray(float(to.max), x.dtype)
        kept = jnp.where(jnp.isfinite(x), jnp.clip(x, -largest, largest), x)
        return {"values": kept.astype(dtype)}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        if "scale" not in payload:
            return payload["values"].astype(like.dtype)
        scale = payload["scale"]
        return (payload["values"].astype(scale.dtype) / top * scale).astype(like.dtype)

    # The squared relative error of rounding, and the underflow of values that are small relative to the
    # largest.
    rounding, step = float(to.eps) ** 2 / 3.5, float(to.smallest_subnormal) / top
    return require_floating(
        Compressor(
            f"cast({jnp.dtype(dtype).name}{', summed=True' if summed else ''})",
            encode,
            decode,
            False,
            lambda size: rounding + size * step**2,
            route="sum" if summed else "exchange",
            sum_dtype=jnp.dtype(dtype) if summed else None,
            shards=True,
        )
    )


def int8(block: int = 256) -> Compressor:
    """One byte per entry: 127 levels on either side of zero, with one scale per block.

    Payload: `values` int8 [size], `scales` [ceil(size / block)], the largest magnitude of each block.
    Stochastic rounding makes it unbiased. NaN makes its whole block NaN.

    Args:
      block: number of entries that share a scale.

    Example:
      >>> x = jnp.array([1.0, -0.5, 0.0])
      >>> payload = int8().encode(jax.random.key(0), x)
      >>> payload["values"].dtype, int8().bytes(x), float(int8().decode(payload, x)[0])
      (dtype('int8'), 7, 1.0)
    """
    block = check_integer("compress.int8(256)", block)

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        levels, scales = _round_blocks(key, x, block=block, top=127)
        return {"values": levels.astype(jnp.int8), "scales": scales}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        return _scale_blocks(payload["values"], payload["scales"], like, block=block, top=127)

    return require_floating(
        Compressor(
            f"int8({block})",
            encode,
            decode,
            True,
            lambda n: _block_error(n, block, 127),
            shards=True,
        )
    )


def int4(block: int = 64) -> Compressor:
    """Half a byte per entry: 7 levels on either side of zero, with one scale per block.

    Payload: `values` uint8 [ceil(size / 2)], two levels per byte, stored with an offset of 8;
    `scales` [ceil(size / block)]. Stochastic rounding makes it unbiased. NaN makes its whole block NaN.

    Args:
      block: number of entries that share a scale.

    Example:
      >>> int4(64).bytes(jax.ShapeDtypeStruct((1000,), jnp.float32))
      564
    """
    block = check_integer("compress.int4(64)", block)

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        levels, scales = _round_blocks(key, x, block=block, top=7)
        return {"values": bits.pack((levels + 8).astype(jnp.uint8), bits=4), "scales": scales}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        levels = bits.unpack(payload["values"], bits=4, size=like.size).astype(jnp.int32) - 8
        return _scale_blocks(levels, payload["scales"], like, block=block, top=7)

    return require_floating(
        Compressor(
            f"int4({block})", encode, decode, True, lambda n: _block_error(n, block, 7), shards=True
        )
    )


def qsgd(levels: int) -> Compressor:
    """QSGD: stochastic rounding of magnitudes to equal levels between 0 and the array's Euclidean norm.

    Payload: `values` int8 [size] (int16 above 127 levels), sign and level; `scale`, the norm. Unbiased.
    Large arrays need many levels, because most entries are small compared with the norm.

    Args:
      levels: number of levels above zero.

    Example:
      >>> qsgd(16).bytes(jax.ShapeDtypeStruct((1000,), jnp.float32))
      1004

    References:
      Alistarh et al., QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding, NeurIPS 2017.
      arXiv:1610.02132
    """
    levels = check_integer("compress.qsgd(16)", levels, most=32767)
    dtype = jnp.int8 if levels <= 127 else jnp.int16

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        x = upcast(flatten(x))
        largest = jnp.abs(x).max(initial=0)
        scale = largest * jnp.linalg.norm(normalized(x, largest))
        return {
            "values": _round(key, normalized(x, scale) * levels, levels).astype(dtype),
            "scale": scale,
        }

    def decode(payload: PyTree, like: Any) -> jax.Array:
        scale = payload["scale"]
        parts = payload["values"].astype(scale.dtype) / levels
        return unflatten(parts * scale, like.shape).astype(like.dtype)

    def error(size: int) -> float:
        return min(size / levels**2, math.sqrt(size) / levels)

    return require_floating(Compressor(f"qsgd({levels})", encode, decode, True, error, shards=True))


def ternary() -> Compressor:
    """TernGrad: every entry is randomly rounded to 0 or plus or minus the largest magnitude.

    Payload: `values` uint8 [ceil(size / 4)], two bits per entry; `scale`, the largest magnitude.
    Unbiased.

    Example:
      >>> ternary().bytes(jax.ShapeDtypeStruct((1000,), jnp.float32))
      254

    References:
      Wen et al., TernGrad: Ternary Gradients to Reduce Communication in Distributed Deep Learning,
      NeurIPS 2017. arXiv:1705.07878
    """

    def encode(key: jax.Array, x: jax.Array) -> PyTree:
        x = upcast(flatten(x))
        scale = _largest_magnitude(x)
        signs = _round(key, normalized(x, scale), 1)
        return {"values": bits.pack((signs + 1).astype(jnp.uint8), bits=2), "scale": scale}

    def decode(payload: PyTree, like: Any) -> jax.Array:
        scale = payload["scale"]
        signs = bits.unpack(payload["values"], bits=2, size=like.size).astype(scale.dtype) - 1
        return unflatten(signs * scale, like.shape).astype(like.dtype)

    # The bound is reached by an array with one entry of 1 and all others equal.
    return require_floating(
        Compressor(
            "ternary()", encode, decode, True, lambda size: (math.sqrt(size) - 1) / 2, shards=True
        )
    )


def _largest_magnitude(x: jax.Array, axis: int | None = None) -> jax.Array:
    """A scale that carries a NaN, which integer levels cannot. XLA's maximum on CPUs may miss one."""
    return jnp.where(jnp.isnan(x).any(axis), jnp.nan, jnp.abs(x).max(axis, initial=0))


def _round(key: jax.Array, x: jax.Array, most: int) -> jax.Array:
    """Stochastic rounding to int32: up with a probability equal to the fractional part."""
    below = jnp.floor(x)
    up = jax.random.uniform(key, x.shape, x.dtype) < x - below
    return jnp.clip(below + up.astype(x.dtype), -most, most).astype(jnp.int32)


def _round_blocks(
    key: jax.Array, x: jax.Array, *, block: int, top: int
) -> tuple[jax.Array, jax.Array]:
    rows = to_rows(upcast(flatten(x)), block)
    scales = _largest_magnitude(rows, axis=1)
    levels = _round(key, normalized(rows, scales[:, None]) * top, top)
    return from_rows(levels, x.size), scales


def _scale_blocks(
    levels: jax.Array, scales: jax.Array, like: Any, *, block: int, top: int
) -> jax.Array:
    # Divide the level before multiplying by the scale, which could overflow.
    rows = to_rows(levels.astype(scales.dtype) / top, block) * scales[:, None]
    return unflatten(from_rows(rows, like.size), like.shape).astype(like.dtype)


def _block_error(size: int, block: int, top: int) -> float:
    """The relative error of a block. In levels, the variance of rounding x is at most 1/4 and at most |x|."""
    size = min(size, block)
    return min(size / (4 * top**2), math.sqrt(size) / top)
