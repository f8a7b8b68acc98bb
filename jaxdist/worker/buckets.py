"""Buckets: small arrays are sent together, in one flat buffer.

Every message has a latency besides the time for its bytes. Leaves of the same dtype that are smaller than
the run's `bucket_bytes` are therefore concatenated. Larger ones keep their shape and are sent separately,
so that their transfers can overlap with each other and with compute.
"""

import math
from collections.abc import Callable
from typing import Any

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
    # On a single device no message has a latency, and XLA on CPU needs 20 ms to compile each part that is cut
    # out of a buffer. With several rounds the program would grow with leaves x rounds.
    most = 0 if devices.is_single() and rounds == 1 else worker.bucket_bytes()
    leaves, structure = jax.tree.flatten(tree)
    leaves = [worker.vary(jnp.asarray(x)) for x in leaves]
    groups: dict[int, list[int]] = {}
    filling: dict[Any, tuple[int, int]] = {}  # by dtype, the first leaf of a buffer and its bytes
    for i, x in enumerate(leaves):
        size = x.size * x.dtype.itemsize
        first, filled = filling.get(x.dtype, (i, 0))
        if size >= most or filled + size > MAX_BUFFER_BYTES:
            first, filled = i, 0
        if size < most:
            filling[x.dtype] = first, filled + size
        groups.setdefault(first, []).append(i)

    def flat(x: jax.Array) -> jax.Array:
        return x.reshape(*x.shape[:leading], -1)

    buffers = [
        leaves[members[0]]
        if len(members) == 1
        else jnp.concatenate([flat(leaves[i]) for i in members], leading)
        for members in groups.values()
    ]

    def restore(mixed: list[jax.Array]) -> PyTree:
        out: list[Any] = [None] * len(leaves)
        for members, buffer in zip(groups.values(), mixed, strict=True):
            if len(members) == 1:
                out[members[0]] = buffer
                continue
            shapes = [leaves[i].shape[leading:] for i in members]
            ends = np.cumsum([math.prod(shape) for shape in shapes])[:-1].tolist()
            for i, shape, part in zip(
                members, shapes, jnp.split(buffer, ends, axis=-1), strict=True
            ):
                out[i] = part.reshape(*part.shape[:-1], *shape)
        return jax.tree.unflatten(structure, out)

    return buffers, restore
