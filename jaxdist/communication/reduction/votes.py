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
    workers, voters, alive = worker.count(), worker.present_count(), worker.alive()
    leaves, structure = jax.tree.flatten(tree)
    votes = []
    for x in leaves:
        ballots = to_parts((x >= 0).astype(jnp.uint8), workers)
        spoiled = jnp.full(workers, jnp.isnan(x).any(), jnp.uint8)
        votes.append((jax.vmap(partial(bits.pack, bits=1))(ballots), spoiled))

    def unpacked(rows: jax.Array, x: jax.Array) -> jax.Array:
        return jax.vmap(partial(bits.unpack, bits=1, size=-(-x.size // workers)))(rows)

    buffers, restore = buckets.pack(votes, leading=1)
    won = []
    for (packed, spoiled), x in zip(restore(worker.all_to_all(buffers)), leaves, strict=True):
        ballots = unpacked(packed, x)
        if alive is not None:
            ballots = jnp.where(alive[:, None], ballots, jnp.zeros_like(ballots))
            spoiled = jnp.where(alive, spoiled, jnp.zeros_like(spoiled))
        most = (2 * worker.ordered_sum(ballots.astype(jnp.int32)) >= voters).astype(jnp.uint8)
        won.append((bits.pack(most, bits=1), spoiled.max()))
    buffers, restore = buckets.pack(won)
    results = []
    for (packed, spoiled), x in zip(restore(worker.all_gather(buffers)), leaves, strict=True):
        positive = unflatten(unpacked(packed, x), x.shape) > 0
        signs = jnp.where(positive, jnp.ones((), x.dtype), -jnp.ones((), x.dtype))
        results.append(jnp.where(spoiled.max() > 0, jnp.full_like(signs, jnp.nan), signs))
    return jax.tree.unflatten(structure, results)


def majority_bytes(tree: PyTree) -> int:
    """The bytes that one worker sends in `majority`: one bit per entry, and the result for its part."""
    return (worker.count() + 1) * sum(_ballot_bytes(x) + 1 for x in jax.tree.leaves(tree))


def _ballot_bytes(x: Any) -> int:
    return -(-x.size // (8 * worker.count()))
