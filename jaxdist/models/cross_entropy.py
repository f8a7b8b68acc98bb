"""The cross entropy of a language model, from one tile of its logits at a time.

Wijmans et al., Cut Your Losses in Large-Vocabulary Language Models, ICLR 2025. arXiv:2411.09009
"""

from functools import partial

import jax
import jax.numpy as jnp
import optax
from jax.ad_checkpoint import checkpoint_name

from jaxdist.errors import Refused
from jaxdist.models import decoder

TILE = 1 << 25  # logits on one device: 134 MB in float32
LANES = 128  # of a TPU; the words of a tile are a multiple of it
# XLA on CPU does not block large matrix products for the cache. With 49,152 words, tiles of 512 words save
# a quarter of the time of loss and gradient. Small vocabularies gain nothing.
CPU_TILE_WORDS, CPU_SMALL_VOCABULARY = 512, 8192


def tiled_cross_entropy(
    states: jax.Array, embedding: jax.Array, labels: jax.Array, *, tile_size: int = TILE
) -> jax.Array:
    """The cross entropy of the logits `states @ embedding.T`, without holding them all in memory.

    A scan runs over slices of the vocabulary, and the gradient computes the logits of each slice again. That
    costs a fourth matrix product in addition to the usual three. If all logits fit into `tile_size`, they are
    computed only once. With a mesh axis "fsdp", the devices send no more bytes than without tiles, except
    that they gather the embedding a second time. A worker on one CPU device computes a large vocabulary in
    small tiles that fit into the cache.

    Args:
      states: the last hidden states, [batch, length, width]. The products are computed in their dtype, and
        the logits in float32 or wider.
      embedding: the output weights, [vocabulary, width].
      labels: the tokens to predict, integers [batch, length].
      tile_size: the most logits that a device holds at a time. A tile has at least 128 words.

    Returns:
      The loss of each token in nats, [batch, length].

    Raises:
      Refused: the shapes do not match.

    Example:
      >>> states, embedding = jnp.ones((1, 2, 4)), jnp.ones((1000, 4))
      >>> losses = tiled_cross_entropy(states, embedding, jnp.array([[3, 999]]), tile_size=256)
      >>> jnp.exp(losses).round().tolist()
      [[1000.0, 1000.0]]
    """
    if states.ndim != 3 or (*labels.shape, *embedding.shape[1:]) != states.shape:
        raise Refused(
            f"states {states.shape}, embedding {embedding.shape} and labels {labels.shape}: expected [batch, "
            "length, width], [vocabulary, width] and [batch, length]"
        )
    embedding, vocabulary = embedding.astype(states.dtype), len(embedding)
    # Each device along "model" has its own words, and every tile takes some words from each.
    groups = decoder.devices_along("model", vocabulary)
    words = vocabulary // groups
    tokens = labels.size // decoder.devices_along("fsdp", len(labels))
    fits, for_cache = tokens * words <= tile_size, words > CPU_SMALL_VOCABULARY and _is_on_one_cpu()
    if (fits and not for_cache) or words <= LANES:
        logits = decoder.logits(states, embedding)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    largest_tile = max(LANES, tile_size // tokens // LANES * LANES)
    count = -(-words // (min(largest_tile, CPU_TILE_WORDS) if for_cache else largest_tile))
    size = -(-words // (count * LANES)) * LANES

    def tiles(x: jax.Array, fill: int) -> jax.Array:
        padding = (0, 0), (0, count * size - words), (0, 0)
        padded = jnp.pad(x.reshape(groups, words, -1), padding, constant_values=fill)
        return (
            padded.reshape(groups, count, size, -1).swapaxes(0, 1).reshape(count, groups * size, -1)
        )

    saved = ("largest_logit", "logits") if fits else ("largest_logit",)
    policy = jax.checkpoint_policies.save_only_these_names(*saved)
    of_tile = jax.checkpoint(
        partial(_of_tile, states, labels.astype(jnp.int32), is_padded=count * size > words),
        policy=policy,
        prevent_cse=False,
    )
    ids = tiles(jnp.arange(vocabulary, dtype=jnp.int32), -1)[..., 0]
    largest, sums, chosen = jax.lax.map(of_tile, (tiles(embedding, 0), ids))
    top = largest.max(0)
    return jnp.log((sums * jnp.exp(largest - top[None])).sum(0)) + (top - chosen.sum(0))


def _is_on_one_cpu() -> bool:
    """Whether a worker is one CPU device. Only a mesh tells what a program is compiled for."""
    mesh = jax.sharding.get_abstract_mesh()
    device = mesh.abstract_device
    is_spread = any(mesh.shape[axis] > 1 for axis in (*mesh.auto_axes, *mesh.explicit_axes))
    return device is not None and device.device_kind == "cpu" and not is_spread


def _of_tile(
    states: jax.Array, labels: jax.Array, tile: tuple[jax.Array, jax.Array], *, is_padded: bool
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """For each token: the largest logit of a tile, the sum of exp(logit - largest), and the label's logit."""
    embedding, ids = tile[0], tile[1][None, None]
    logits = checkpoint_name(decoder.by_examples(decoder.logits(states, embedding)), "logits")
    if is_padded:
        logits = jnp.where(ids >= 0, logits, jnp.finfo(logits.dtype).min)
    largest = checkpoint_name(jax.lax.stop_gradient(logits).max(-1), "largest_logit")
    chosen = jnp.where(ids == labels[..., None], logits, 0).sum(-1)
    return largest, jnp.exp(logits - largest[..., None]).sum(-1), chosen
