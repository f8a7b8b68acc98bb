"""Chooses the weights that pruning keeps."""

from dataclasses import dataclass

import jax
import jax.numpy as jnp

from jaxdist.worker import layout, selection


@jax.tree_util.register_static
@dataclass(frozen=True)
class Groups:
    """Structured sparsity. It is part of an optimizer's state, but holds no arrays.

    Attributes:
      keep: the number of weights of a group that stay.
      of: the size of a group.
    """

    keep: int
    of: int


def mask_largest(scores: jax.Array, count: jax.Array) -> jax.Array:
    """The mask of the `count` largest scores; ties go to the first, and NaN comes last."""
    return selection.mark_largest(jnp.where(jnp.isnan(scores), -jnp.inf, scores), count)


def mask_largest_in_groups(scores: jax.Array, groups: Groups) -> jax.Array:
    """The mask of the largest scores in each group along axis -2; all true if the groups do not divide it."""
    *leading, rows, columns = scores.shape
    if rows % groups.of:
        return jnp.ones_like(scores, bool)
    if layout.is_split(scores.size) and rows % (groups.of * layout.device_count()):
        # Groups could cross the borders of shards, so each device gets whole columns.
        return layout.shard_by_shard(
            lambda x: mask_largest_in_groups(x, groups), scores, whole=len(leading)
        )

    grouped = jnp.moveaxis(scores, -2, -1).reshape(*leading, columns, -1, groups.of)
    score, rival = jnp.broadcast_arrays(grouped[..., :, None], grouped[..., None, :])
    # Ties go to the first. No score is compared with itself, because XLA may round it twice in two ways.
    rival_is_earlier = jnp.broadcast_to(jnp.tri(groups.of, k=-1, dtype=bool), score.shape)
    rival_wins = (rival_is_earlier & (rival >= score)) | (rival_is_earlier.mT & (rival > score))
    mask = rival_wins.sum(-1) < groups.keep
    return jnp.moveaxis(mask.reshape(*leading, columns, rows), -1, -2)
