"""The cross entropy of a language model, from one tile of its logits at a time.

Wijmans et al., Cut Your Losses in Large-Vocabulary Language Models, ICLR 2025. arXiv:2411.09009
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import SymbolicZero
from jax.sharding import PartitionSpec

from jaxdist.errors import Refused
from jaxdist.models import decoder
from jaxdist.models.cpu_attention import is_on_one_cpu
from jaxdist.utils.arguments import check_count
from jaxdist.worker import memory
from jaxdist.worker.devices import vary_alike
from jaxdist.worker.shapes import ceil_div

# The memory of a worker for each logit of a tile. A logit and its derivative take 6 to 8 of these bytes.
BYTES_PER_LOGIT = 128
LANES = 128  # of a TPU; the words of a tile are a multiple of it
# XLA on CPU does not block large matrix products for the cache. With 49,152 words, tiles of 512 words save
# a quarter of the time of loss and gradient. Small vocabularies gain nothing.
CPU_TILE_WORDS, CPU_SMALL_VOCABULARY = 512, 8192


class Tiling(NamedTuple):
    """A number of tiles, each with `size` words from each of the `groups` devices along "model"."""

    groups: int
    tiles: int
    size: int
    keeps_logits: bool


def tiled_cross_entropy(
    states: jax.Array, embedding: jax.Array, labels: jax.Array, *, tile_size: int | None = None
) -> jax.Array:
    """The cross entropy of the logits `states @ embedding.T`, without holding them all in memory.

    A scan runs over slices of the vocabulary, and the gradient computes the logits of each slice again. That
    costs a fourth matrix product in addition to the usual three. If all logits fit into `tile_size`, they are
    computed only once. With a mesh axis "fsdp", the devices send no more bytes than without tiles, except
    that they gather the embedding a second time. A worker on one CPU device computes a large vocabulary in
    small tiles that fit into the cache. If the embedding is frozen, as with LoRA, nothing is computed twice.
    For a loss that is a weighted sum or mean of the tokens, `tiled_cross_entropy_sum` is faster.

    Args:
      states: the last hidden states, [batch, length, width]. The products are computed in their dtype, and
        the logits in float32 or wider.
      embedding: the output weights, [vocabulary, width].
      labels: the tokens to predict, integers [batch, length].
      tile_size: the most logits that a device holds at a time. A tile has at least 128 words. None means a
        size that follows the device's memory, see `memory_bytes` of `jd.Execution`.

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
    check_shapes(states, embedding, labels)
    compute = partial(_compute_losses, choose_tile_size(tile_size))
    token_axes = jax.typeof(states).sharding.spec[:2]
    return call_on_any_mesh(compute, PartitionSpec(*token_axes), states, embedding, labels)


def _compute_losses(
    tile_size: int, states: jax.Array, embedding: jax.Array, labels: jax.Array
) -> jax.Array:
    vocabulary = len(embedding)
    # Each device along "model" has its own words, and every tile takes some words from each.
    groups = decoder.devices_along("model", vocabulary)
    words = vocabulary // groups
    devices = math.prod(decoder.find_example_axes(len(labels)).values())
    tokens = ceil_div(len(labels), devices) * labels.shape[1]
    fits, for_cache = tokens * words <= tile_size, words > CPU_SMALL_VOCABULARY and is_on_one_cpu()
    if (fits and not for_cache) or words <= LANES:
        logits = decoder.logits(states, embedding.astype(states.dtype))
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    largest_tile = max(LANES, tile_size // tokens // LANES * LANES)
    count = -(-words // (min(largest_tile, CPU_TILE_WORDS) if for_cache else largest_tile))
    size = -(-words // (count * LANES)) * LANES
    return _losses(Tiling(groups, count, size, fits), states, embedding, labels.astype(jnp.int32))


def call_on_any_mesh(
    function: Callable[..., Any], result_spec: PartitionSpec, *arrays: jax.Array
) -> jax.Array:
    """Calls a function that is written for automatic axes, also under explicit ones and in a `shard_map`."""
    explicit_axes = jax.sharding.get_abstract_mesh().explicit_axes
    if explicit_axes:
        function = jax.sharding.auto_axes(function, axes=explicit_axes, out_sharding=result_spec)
    return function(*vary_alike(*arrays))


def check_shapes(states: jax.Array, embedding: jax.Array, labels: jax.Array) -> None:
    """Rejects arguments of a cross entropy that do not fit together."""
    if states.ndim != 3 or (*labels.shape, *embedding.shape[1:]) != states.shape:
        raise Refused(
            f"states {states.shape}, embedding {embedding.shape} and labels {labels.shape}: expected [batch, "
            "length, width], [vocabulary, width] and [batch, length]"
        )


def choose_tile_size(tile_size: int | None) -> int:
    """The user's number of logits in a tile, or else the one for the memory of this worker."""
    if tile_size is None:
        return memory.get_bytes() // BYTES_PER_LOGIT
    return check_count("tile_size", tile_size)


@partial(jax.custom_jvp, nondiff_argnums=(0,))
def _losses(
    tiling: Tiling, states: jax.Array, embedding: jax.Array, labels: jax.Array
) -> jax.Array:
    return _in_one_pass(tiling, states, embedding, labels, with_gradient=False)[0]


@partial(_losses.defjvp, symbolic_zeros=True)
def _derivative(tiling: Tiling, primals: Any, tangents: Any) -> Any:
    (states, embedding, labels), (of_states, of_embedding, _) = primals, tangents
    if isinstance(of_states, SymbolicZero):
        of_states = jnp.zeros_like(states)
    if isinstance(of_embedding, SymbolicZero):
        losses, gradient = _in_one_pass(tiling, *primals, with_gradient=True)
        return losses, (gradient * of_states.astype(gradient.dtype)).sum(-1)
    return jax.jvp(
        partial(_recomputing, tiling, labels), (states, embedding), (of_states, of_embedding)
    )


def _in_one_pass(
    tiling: Tiling,
    states: jax.Array,
    embedding: jax.Array,
    labels: jax.Array,
    *,
    with_gradient: bool,
) -> tuple[jax.Array, Any]:
    """The losses, and optionally their gradients with respect to the states; the embedding is not copied.

    The gradient is the mean embedding under the softmax, less that of the label. The scan accumulates this
    mean as FlashAttention accumulates its output.
    """
    groups, wide = tiling.groups, np.promote_types(states.dtype, np.float32)
    table = jnp.reshape(embedding, (groups, -1, embedding.shape[1]))
    words, lowest = table.shape[1], jnp.finfo(wide).min
    size = min(tiling.size, words)

    def add(carry: Any, first: jax.Array) -> tuple[Any, None]:
        top, total, chosen, mean = carry
        # The last tile may overlap the one before, whose words then do not count again.
        start = jnp.minimum(first, words - size)
        places = start + jnp.arange(size, dtype=jnp.int32)[None]
        ids = jnp.where(
            places < first, -1, places + words * jnp.arange(groups, dtype=jnp.int32)[:, None]
        )
        ids = ids.reshape(1, 1, -1)
        tile = jax.lax.dynamic_slice_in_dim(table, start, size, axis=1)
        tile = tile.reshape(groups * size, -1).astype(states.dtype)
        logits = decoder.by_examples(decoder.logits(states, tile))
        if tiling.tiles * size > words:
            logits = jnp.where(ids >= 0, logits, lowest)
        new_top = jnp.maximum(top, logits.max(-1))
        weights, decay = jnp.exp(logits - new_top[..., None]), jnp.exp(top - new_top)
        chosen += jnp.where(ids == labels[..., None], logits, 0).sum(-1)
        if with_gradient:
            added = jnp.einsum(
                "btv,vd->btd", weights.astype(tile.dtype), tile, preferred_element_type=wide
            )
            mean = decoder.by_examples(mean * decay[..., None] + added)
        return (new_top, total * decay + weights.sum(-1), chosen, mean), None

    zeros = jnp.zeros_like(states[..., 0], wide) + jnp.zeros_like(labels, wide)
    mean = jnp.broadcast_to(zeros[..., None], states.shape) if with_gradient else None
    firsts = jnp.arange(0, words, size, dtype=jnp.int32)
    (top, total, chosen, mean), _ = jax.lax.scan(add, (zeros + lowest, zeros, zeros, mean), firsts)
    losses = jnp.log(total) + (top - chosen)
    if mean is None:
        return losses, None
    of_labels = decoder.embedded(embedding, labels).astype(states.dtype).astype(wide)
    return losses, mean / total[..., None] - decoder.by_examples(of_labels)


def _recomputing(
    tiling: Tiling, labels: jax.Array, states: jax.Array, embedding: jax.Array
) -> jax.Array:
    """The losses in a form whose gradient computes the logits of each tile again, unless they all fit."""
    groups, count, size, fits = tiling
    embedding, vocabulary = embedding.astype(states.dtype), len(embedding)
    words = vocabulary // groups

    def tiles(x: jax.Array, fill: int) -> jax.Array:
        padding = (0, 0), (0, count * size - words), (0, 0)
        padded = jnp.pad(x.reshape(groups, words, -1), padding, constant_values=fill)
        return (
            padded.reshape(groups, count, size, -1).swapaxes(0, 1).reshape(count, groups * size, -1)
        )

    saved = ("largest_logit", "logits") if fits else ("largest_logit",)
    policy = jax.checkpoint_policies.save_only_these_names(*saved)
    of_tile = jax.checkpoint(
        partial(_of_tile, states, labels, is_padded=count * size > words),
        policy=policy,
        prevent_cse=False,
    )
    ids = tiles(jnp.arange(vocabulary, dtype=jnp.int32), -1)[..., 0]
    largest, sums, chosen = jax.lax.map(of_tile, (tiles(embedding, 0), ids))
    top = largest.max(0)
    return jnp.log((sums * jnp.exp(largest - top[None])).sum(0)) + (top - chosen.sum(0))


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
