"""An encoder-decoder transformer, for translation.

Vaswani et al., Attention Is All You Need, NeurIPS 2017. arXiv:1706.03762
Xiong et al., On Layer Normalization in the Transformer Architecture, ICML 2020. arXiv:2002.04745
Kasai et al., Deep Encoder, Shallow Decoder, ICLR 2021. arXiv:2006.10369
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from jax.ad_checkpoint import checkpoint_name

from jaxdist.errors import Refused
from jaxdist.models.xla_attention import attend_by_xla

# Keys and values of a layer, each [batch, positions, heads, width / heads].
Pair = tuple[jax.Array, jax.Array]


class Memory(NamedTuple):
    """The encoder's output, as the decoder attends to it.

    Attributes:
      layers: keys and values for each layer of the decoder.
      parts: integers [batch, positions], the segment of each position; 0 for padding.
    """

    layers: tuple[Pair, ...]
    parts: jax.Array


class Attention(nn.Module):
    """Attention with given keys and values; input and output are [batch, length, width]."""

    heads: int

    @nn.compact
    def __call__(self, x: jax.Array, pair: Pair, mask: jax.Array) -> jax.Array:
        """Attends from `x` to the keys and values in `pair`. `mask` is bool [batch or 1, 1, length, keys]."""
        width = x.shape[-1]
        query = nn.DenseGeneral((self.heads, width // self.heads), name="query")(x)
        attended = attend_by_xla(checkpoint_name(query, "query"), *pair, mask=mask)
        out = nn.DenseGeneral(width, axis=(-2, -1), name="out")(attended)
        return checkpoint_name(out, "attention_out")


class KeysAndValues(nn.Module):
    """The keys and values of some states."""

    heads: int

    @nn.compact
    def __call__(self, x: jax.Array) -> Pair:
        """Projects states [batch, length, width] to keys and values."""
        both = nn.DenseGeneral((2, self.heads, x.shape[-1] // self.heads), name="both")(x)
        return checkpoint_name(both[:, :, 0], "key"), checkpoint_name(both[:, :, 1], "value")


class Layer(nn.Module):
    """Self-attention, cross-attention if there is a memory, and an MLP, each after a LayerNorm."""

    heads: int
    dropout: float

    @nn.compact
    def __call__(
        self,
        x: jax.Array,
        mask: jax.Array,
        *,
        memory: tuple[Pair, jax.Array] | None = None,
        past: tuple[Pair, jax.Array] | None = None,
        training: bool = False,
    ) -> tuple[jax.Array, Pair]:
        """Returns the new states, and the keys and values of the self-attention.

        Args:
          x: the states.
          mask: which positions of the text each position attends to.
          memory: keys and values of another text, and the mask for them.
          past: the KV cache for all positions, and the number of positions that are filled.
          training: whether to apply dropout, which needs a key named "dropout".
        """
        drop = nn.Dropout(self.dropout, deterministic=not training)
        normed = nn.LayerNorm(name="norm")(x)
        pair = KeysAndValues(self.heads, name="keys_and_values")(normed)
        if past is not None:
            room, place = past
            write = partial(jax.lax.dynamic_update_slice_in_dim, start_index=place, axis=1)
            pair = write(room[0], pair[0]), write(room[1], pair[1])
        x = x + drop(Attention(self.heads, name="attention")(normed, pair, mask))
        if memory is not None:
            normed = nn.LayerNorm(name="memory_norm")(x)
            x = x + drop(Attention(self.heads, name="to_memory")(normed, *memory))
        up = nn.Dense(2 * x.shape[-1], name="up")(nn.LayerNorm(name="mlp_norm")(x))
        down = nn.Dense(x.shape[-1], name="down")(nn.gelu(checkpoint_name(up, "mlp_up")))
        return x + drop(checkpoint_name(down, "mlp_down")), pair


class EncoderDecoder(nn.Module):
    """Predicts each next token of a text from another text and from the preceding tokens.

    Input: two texts, integers [batch, positions]; 0 is padding. A row may hold several short texts one after
    another, which `parts` tell apart. Output: logits [batch, positions of the second text, vocabulary].

    Attributes:
      vocabulary: the number of different tokens of both texts.
      length: the largest number of tokens of a text.
      layers: the number of layers of the encoder.
      decoder_layers: the number of layers of the decoder, which take most of the time.
      heads: the number of attention heads; must divide `width`.
      width: the size of the states.
      dropout: the dropout rate of each layer's output in training.

    Example:
      >>> model, text = EncoderDecoder(vocabulary=2000), jnp.zeros((8, 32), int)
      >>> logits, params = jax.eval_shape(model.init_with_output, jax.random.key(0), text, text)
      >>> logits.shape, sum(leaf.size for leaf in jax.tree.leaves(params))
      ((8, 32, 2000), 728448)
    """

    vocabulary: int
    length: int = 32
    layers: int = 2
    decoder_layers: int = 1
    heads: int = 4
    width: int = 128
    dropout: float = 0.1

    def setup(self) -> None:
        """The layers, whose parameters several methods share."""
        if self.heads < 1 or self.width % self.heads:
            raise Refused(
                f"width={self.width} and heads={self.heads}: expected a multiple of the heads; write "
                f"width={32 * max(self.heads, 1)}"
            )
        layer = partial(Layer, self.heads, self.dropout)
        scale = nn.initializers.normal(self.width**-0.5)
        self.embedding = self.param("embedding", scale, (self.vocabulary, self.width))
        self.positions = self.param("positions", scale, (2, self.length, self.width))
        self.encoder = [layer() for _ in range(self.layers)]
        self.decoder = [layer() for _ in range(self.decoder_layers)]
        self.to_keep = [KeysAndValues(self.heads) for _ in range(self.decoder_layers)]
        self.norms = [nn.LayerNorm(), nn.LayerNorm()]

    def __call__(
        self,
        source: jax.Array,
        target: jax.Array,
        *,
        source_parts: jax.Array | None = None,
        target_parts: jax.Array | None = None,
        training: bool = False,
    ) -> jax.Array:
        """The logits of the token after each position of `target`.

        Args:
          source: the texts to read.
          target: the texts to continue.
          source_parts: integers [batch, positions], the segment of each position from 1 on, and 0 for
            padding. None makes each row one segment.
          target_parts: the same for `target`, whose segments belong to those with the same number.
          training: whether to apply dropout, which needs a key named "dropout".
        """
        memory = self.encode(source, parts=source_parts, training=training)
        parts = (target > 0).astype(jnp.int32) if target_parts is None else target_parts
        earlier = jnp.tril(jnp.ones((target.shape[1],) * 2, bool))[None, None]
        x = self._embed(target) + self.positions[1][_positions(parts, self.length)]
        mask = _same(parts, parts) & earlier
        of_memory = _same(parts, memory.parts)
        for layer, pair in zip(self.decoder, memory.layers, strict=True):
            x, _ = layer(x, mask, memory=(pair, of_memory), training=training)
        return self._logits(x)

    def encode(
        self, source: jax.Array, *, parts: jax.Array | None = None, training: bool = False
    ) -> Memory:
        """Encodes the source texts."""
        parts = (source > 0).astype(jnp.int32) if parts is None else parts
        x = self._embed(source) + self.positions[0][_positions(parts, self.length)]
        for layer in self.encoder:
            x, _ = layer(x, _same(parts, parts), training=training)
        x = self.norms[0](x)
        return Memory(tuple(keep(x) for keep in self.to_keep), parts)

    def next_logits(
        self, tokens: jax.Array, place: jax.Array, memory: Memory, past: tuple[Pair, ...]
    ) -> tuple[jax.Array, tuple[Pair, ...]]:
        """The logits after one more token of each text, whose earlier tokens are not computed again.

        Args:
          tokens: integers [batch].
          place: the number of tokens before them.
          memory: the result of `encode`, with one text per row.
          past: keys and values of the earlier tokens in each layer, see `room`.
        """
        x = self._embed(tokens[:, None]) + self.positions[1, place][None, None]
        mask = (jnp.arange(self.length) <= place)[None, None, None]
        seen = (memory.parts > 0)[:, None, None]
        kept = []
        for layer, pair, room in zip(self.decoder, memory.layers, past, strict=True):
            x, new = layer(x, mask, memory=(pair, seen), past=(room, place))
            kept.append(new)
        return self._logits(x)[:, 0], tuple(kept)

    def room(self, memory: Memory) -> tuple[Pair, ...]:
        """An empty key-value cache for `next_logits`."""

        def empty(x: jax.Array) -> jax.Array:
            # The zeros depend on the memory, so that they vary over workers as it does.
            nothing = jnp.zeros_like(x[:, :1])
            return jnp.broadcast_to(nothing, (x.shape[0], self.length, *x.shape[2:]))

        return jax.tree.map(empty, memory.layers)

    def _embed(self, tokens: jax.Array) -> jax.Array:
        return self.embedding[tokens] * self.width**0.5

    def _logits(self, x: jax.Array) -> jax.Array:
        x = self.norms[1](x)
        logits = jnp.einsum("btw,vw->btv", x, self.embedding.astype(x.dtype))
        return logits.astype(np.promote_types(x.dtype, jnp.float32))


def _same(first: jax.Array, second: jax.Array) -> jax.Array:
    """Which positions are in the same segment: bool [batch, 1, positions, positions]."""
    return first[:, None, :, None] == second[:, None, None, :]


def _positions(parts: jax.Array, length: int) -> jax.Array:
    """The index of each position within its segment.

    >>> _positions(jnp.array([[1, 1, 2, 2, 2, 0]]), 8).tolist()
    [[0, 1, 0, 1, 2, 0]]
    """
    before = jnp.pad(parts[:, :-1], ((0, 0), (1, 0)))
    numbers = jnp.broadcast_to(jnp.arange(parts.shape[1])[None], parts.shape)
    starts = jax.lax.cummax(jnp.where(parts == before, 0, numbers), axis=1)
    return jnp.minimum(numbers - starts, length - 1)
