"""Causal attention for a CPU, which skips most of the masked scores and transposes none."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

SHORTEST = 256  # In shorter rows, attention takes too little time to be worth a larger program.
BLOCKS = 4  # They compute 5/8 of the scores. More blocks would take longer to compile.


def is_on_one_cpu() -> bool:
    """Whether a worker is one CPU device. Only a mesh tells what a program is compiled for."""
    mesh = jax.sharding.get_abstract_mesh()
    device = mesh.abstract_device
    is_spread = any(mesh.shape[axis] > 1 for axis in (*mesh.auto_axes, *mesh.explicit_axes))
    return device is not None and device.device_kind == "cpu" and not is_spread


def fits(query: jax.Array) -> bool:
    """Whether `causal_attention` is the faster way for these queries."""
    is_static = all(isinstance(length, int) for length in query.shape)
    return (
        is_static and query.shape[1] >= SHORTEST and query.dtype == jnp.float32 and is_on_one_cpu()
    )


def causal_attention(
    query: jax.Array, key: jax.Array, value: jax.Array, segments: jax.Array | None = None
) -> jax.Array:
    """`attend(..., causal=True)` in blocks of queries, each with the keys up to its end."""
    batch, length, heads, size = query.shape
    kv_heads, step, blocks = key.shape[2], -(-length // BLOCKS), []
    # The query heads that share a key head become further rows of one product.
    query = (query * size**-0.5).reshape(batch, length, kv_heads, -1, size).transpose(0, 2, 3, 1, 4)
    key, value = key.swapaxes(1, 2), value.swapaxes(1, 2)
    # The default policy of the decoders keeps named arrays, so the backward pass need not make them again.
    query, key, value = (checkpoint_name(x, "by_heads") for x in (query, key, value))
    for start in range(0, length, step):
        end = min(start + step, length)
        seen = (jnp.arange(start, end)[:, None] >= jnp.arange(end)[None])[None]
        if segments is not None:
            seen &= segments[:, start:end, None] == segments[:, None, :end]
        rows = query[:, :, :, start:end]
        mask = jnp.tile(seen, (1, heads // kv_heads, 1))[:, None]
        block = _block(
            rows.reshape(batch, kv_heads, -1, size), key[:, :, :end], value[:, :, :end], mask
        )
        blocks.append(block.reshape(rows.shape))
    return jnp.concatenate(blocks, 3).transpose(0, 3, 1, 2, 4).reshape(batch, length, heads, size)


@jax.custom_vjp
def _block(query: jax.Array, key: jax.Array, value: jax.Array, mask: jax.Array) -> jax.Array:
    """Attention of arrays [batch, heads, positions, size]. JAX's own gradient would transpose the scores."""
    return _forward(query, key, value, mask)[0]


def _forward(
    query: jax.Array, key: jax.Array, value: jax.Array, mask: jax.Array
) -> tuple[jax.Array, Any]:
    scores = jnp.where(mask, query @ key.mT, -jnp.inf)
    weights = jnp.exp(scores - scores.max(-1, keepdims=True))
    total = weights.sum(-1, keepdims=True)
    result = weights @ value / total
    return result, (query, key, value, weights, total, result)


def _backward(saved: Any, cotangent: jax.Array) -> tuple[Any, ...]:
    query, key, value, weights, total, result = saved
    scaled = cotangent / total
    of_scores = weights * (scaled @ value.mT - (scaled * result).sum(-1, keepdims=True))
    return of_scores @ key, (query.mT @ of_scores).mT, (scaled.mT @ weights).mT, None


_block.defvjp(_forward, _backward)
