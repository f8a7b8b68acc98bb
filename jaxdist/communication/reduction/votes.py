"""The majority vote of signs, sent as bits."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist import worker
from jaxdist.compress import bits
from jaxdist.type_aliases import PyTree
from jaxdist.worker import buckets
from jaxdist.worker.flat import to_parts, unflatten


def majority(tree: PyTree) -> PyTree:
    """The sign that the majority of workers have, +1 or -1; 0 counts as +1, and a tie gives +1.

    Under `jd.faulty` only the present workers vote. A bit cannot represent NaN; an extra byte marks it,
    and then all entries of that leaf are NaN.

    Args:
      tree: this worker's arrays, floating point.

    Returns:
      A pytree like `tree`, the same for every worker.

    Communication:
      See `majority_bytes`. Every worker counts the votes for its part.
    """
    workers = worker.count()
    voters = worker.present_count()
    alive = worker.alive()
    leaves, structure = jax.tree.flatten(tree)

    votes = []
    for x in leaves:
        ballots = to_parts((x >= 0).astype(jnp.uint8), workers)
        has_nan = jnp.full(workers, jnp.isnan(x).any(), jnp.uint8)
        votes.append((jax.vmap(partial(bits.pack, bits=1))(ballots), has_nan))

    def unpack_bits(rows: jax.Array, x: jax.Array) -> jax.Array:
        part_size = (x.size + workers - 1) // workers
        return jax.vmap(partial(bits.unpack, bits=1, size=part_size))(rows)

    # Worker j counts the votes for part j of every leaf.
    buffers, unpack = buckets.pack(votes, leading=1)
    outcomes = []
    for (packed, has_nan), x in zip(unpack(worker.all_to_all(buffers)), leaves, strict=True):
        ballots = unpack_bits(packed, x)
        if alive is not None:
            ballots = jnp.where(alive[:, None], ballots, jnp.zeros_like(ballots))
            has_nan = jnp.where(alive, has_nan, jnp.zeros_like(has_nan))
        is_positive = 2 * worker.ordered_sum(ballots.astype(jnp.int32)) >= voters
        outcomes.append((bits.pack(is_positive.astype(jnp.uint8), bits=1), has_nan.max()))

    buffers, unpack = buckets.pack(outcomes)
    results = []
    for (packed, has_nan), x in zip(unpack(worker.all_gather(buffers)), leaves, strict=True):
        positive = unflatten(unpack_bits(packed, x), x.shape) > 0
        signs = jnp.where(positive, jnp.ones((), x.dtype), -jnp.ones((), x.dtype))
        results.append(jnp.where(has_nan.max() > 0, jnp.full_like(signs, jnp.nan), signs))
    return jax.tree.unflatten(structure, results)


def majority_bytes(tree: PyTree) -> int:
    """The bytes that one worker sends in `majority`: one bit per entry, and the result for its part."""
    return (worker.count() + 1) * sum(_ballot_bytes(x) + 1 for x in jax.tree.leaves(tree))


def _ballot_bytes(x: Any) -> int:
    return -(-x.size // (8 * worker.count()))
