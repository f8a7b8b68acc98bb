"""Encodes the model delta of a site, one array after the other, and shard by shard under FSDP."""

import jax
import jax.numpy as jnp

from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_array, warn_unless_sharded
from jaxdist.type_aliases import PyTree
from jaxdist.utils.per_array import trace_once_per_shape
from jaxdist.worker import layout
from jaxdist.worker.shapes import size_bytes


def encode_delta(
    compression: Compressor | Feedback, key: jax.Array, delta: PyTree
) -> tuple[list[PyTree], PyTree]:
    """The payloads of `encode_leaves`, and with error feedback what they lose of the delta, else None."""
    compressor = compression.compressor if isinstance(compression, Feedback) else compression
    leaves, structure = jax.tree.flatten(delta)
    warn_unless_sharded(compressor, leaves)

    @trace_once_per_shape
    def encode_array(key: jax.Array, x: jax.Array) -> tuple[PyTree, jax.Array | None]:
        payload = compressor.encode(key, x)
        has_feedback = isinstance(compression, Feedback)
        return payload, x - decode_array(compressor, payload, x) if has_feedback else None

    payloads = []
    errors = []
    for i, x in enumerate(leaves):
        if layout.axes() and payloads:
            previous_result = errors[-1] if errors else payloads[-1]
            key, x = _schedule_after(previous_result, (key, x))
        payload, error = encode_array(jax.random.fold_in(key, i), x)
        payloads.append(payload)
        if error is not None:
            errors.append(error)

    # The result of a program can be sharded only where the devices divide it.
    layout.warn_if_replicated(
        f"the part of a message of {compressor!r} whose lengths the devices do not divide",
        size_bytes([x for x in jax.tree.leaves(payloads) if not any(layout.infer_spec(x.shape))]),
        "use blocks, chunks and fractions that are powers of two, such as jd.compress.top_k(1 / 128)",
    )
    residual = structure.unflatten(errors) if isinstance(compression, Feedback) else None
    return payloads, residual


def _schedule_after(earlier: PyTree, tree: PyTree) -> PyTree:
    """Returns `tree`, in such a way that XLA computes `earlier` first.

    XLA on CPU would otherwise hold the temporaries of all arrays at once. It ignores an optimization barrier
    when it orders operations, so this is a condition that always holds, which XLA does not know.
    """
    total = sum(x.astype(jnp.float32).sum() for x in jax.tree.leaves(earlier))
    is_done = jnp.logical_not((total < 0) & (total > 0))
    return jax.tree.map(lambda x: jnp.where(is_done, x, jnp.zeros_like(x)), tree)
