"""Buckets: small arrays are sent together, in one flat buffer.

Every message has a latency besides the time for its bytes. Leaves of the same dtype that are smaller than
the run's `bucket_bytes` are therefore concatenated. Larger ones keep their shape and are sent separately,
so that their transfers can overlap with each other and with compute.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import worker
from jaxdist.type_aliases import PyTree
from jaxdist.worker import devices

# The largest size of a buffer: between processes on CPU, two sums of 8 MiB are faster than one of 16 MiB.
MAX_BUFFER_BYTES = 8 << 20


def is_large(x: jax.Array) -> bool:
    """Whether an array is sent separately."""
    return x.size * x.dtype.itemsize >= worker.bucket_bytes()


def pack(
    tree: PyTree, *, leading: int = 0, rounds: int = 1
) -> tuple[list[jax.Array], Callable[[list[jax.Array]], PyTree]]:
    """Packs a pytree into buffers, and returns the function that unpacks them.

    Args:
      tree: this worker's arrays.
      leading: the number of leading axes that all leaves have in common; they are kept.
      rounds: the number of branches of the program that each process the buffers.

    Returns:
      The buffers, and a function from buffers to a pytree like `tree`. If its buffers have additional
      leading axes, so do the leaves.
    """
    small_bytes = worker.bucket_bytes()
    if devices.is_single() and rounds == 1:
        # On a single device no message has a latency, and XLA on CPU needs 20 ms to compile each part that is
        # cut out of a buffer. With several rounds the program would grow with leaves x rounds.
        small_bytes = 0

    leaves, structure = jax.tree.flatten(tree)
    leaves = [worker.vary(jnp.asarray(x)) for x in leaves]
    buckets = _assign_buckets(leaves, small_bytes)
    buffers = [_concatenate([leaves[i] for i in bucket], leading) for bucket in buckets]

    def unpack(buffers: list[jax.Array]) -> PyTree:
        arrays: dict[int, jax.Array] = {}
        for bucket, buffer in zip(buckets, buffers, strict=True):
            shapes = [leaves[i].shape[leading:] for i in bucket]
            arrays.update(zip(bucket, _split(buffer, shapes), strict=True))
        return jax.tree.unflatten(structure, [arrays[i] for i in range(len(leaves))])

    return buffers, unpack


def _assign_buckets(leaves: list[jax.Array], small_bytes: int) -> list[list[int]]:
    """The indices of the leaves in each bucket; only leaves below `small_bytes` share one."""
    buckets: list[list[int]] = []
    open_buckets: dict[np.dtype, list[int]] = {}
    filled_bytes: dict[np.dtype, int] = {}
    for i, x in enumerate(leaves):
        leaf_bytes = x.size * x.dtype.itemsize
        if leaf_bytes >= small_bytes:
            buckets.append([i])
        elif x.dtype in open_buckets and filled_bytes[x.dtype] + leaf_bytes <= MAX_BUFFER_BYTES:
            open_buckets[x.dtype].append(i)
            filled_bytes[x.dtype] += leaf_bytes
        else:
            buckets.append([i])
            open_buckets[x.dtype] = buckets[-1]
            filled_bytes[x.dtype] = leaf_bytes
    return buckets


def _concatenate(arrays: list[jax.Array], leading: int) -> jax.Array:
    """The buffer of one bucket; a single array keeps its shape."""
    if len(arrays) == 1:
        return arrays[0]
    return jnp.concatenate([x.reshape(*x.shape[:leading], -1) for x in arrays], leading)


def _split(buffer: jax.Array, shapes: list[tuple[int, ...]]) -> list[jax.Array]:
    """The inverse of `_concatenate`, given the shapes without their leading axes."""
    if len(shapes) == 1:
        return [buffer]
    ends = np.cumsum([math.prod(shape) for shape in shapes])
    parts = jnp.split(buffer, ends[:-1].tolist(), axis=-1)
    return [x.reshape(*x.shape[:-1], *shape) for x, shape in zip(parts, shapes, strict=True)]
