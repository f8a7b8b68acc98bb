"""Beam search: finds a probable sequence by keeping several of the best prefixes at each step.

Wu et al., Google's Neural Machine Translation System, 2016. arXiv:1609.08144
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

State = Any


class Beams(NamedTuple):
    """The best prefixes of each sequence so far.

    Attributes:
      place: the number of tokens that are written.
      state: the state of the model, leaves [texts x beams, ...].
      tokens: int32 [texts, beams, length].
      scores: the logarithms of their probabilities, [texts, beams].
      left: bool [texts, beams, required tokens]: the required tokens that are still to be generated.
    """

    place: jax.Array
    state: State
    tokens: jax.Array
    scores: jax.Array
    left: jax.Array


def beam_search(
    step: Callable[[State, jax.Array, jax.Array], tuple[jax.Array, State]],
    state: State,
    first: jax.Array,
    *,
    length: int,
    end: int,
    beams: int = 4,
    required: jax.Array | None = None,
    first_required: int = 0,
    penalty: float = 0.6,
) -> jax.Array:
    """Finds probable texts.

    Args:
      step: `step(state, tokens, place)` returns logits [texts, vocabulary] of the next tokens, and the new
        state.
      state: arrays [texts, ...].
      first: the tokens that the texts begin with, integers [texts].
      length: the largest number of tokens after that.
      end: the token that ends a text.
      beams: how many prefixes to keep for each sequence. 1 is greedy decoding.
      required: bool [texts, n]: which of the n tokens starting at `first_required` a text must contain. It
        contains each required token once, and none of the rest of the n.
      first_required: the first of these tokens.
      penalty: the length penalty. With 0 the most probable sequence wins, which is usually a short one, and
        with 1 the one with the most probable tokens.

    Returns:
      int32 [texts, length]; after a text there is only `end`.

    Example:
      A model that knows which token follows each: the most probable one leads to a text of less probability.

      >>> table = jnp.log(jnp.array([[0, 0.6, 0.4], [0.5, 0.3, 0.2], [0.9, 0.1, 0]]) + 1e-9)
      >>> def step(state, tokens, place):
      ...     return table[tokens], state
      >>> for beams in (1, 2):
      ...     beam_search(step, (), jnp.array([0]), length=2, end=0, beams=beams, penalty=0).tolist()
      [[1, 0]]
      [[2, 0]]
    """
    texts = first.shape[0]
    first = first.astype(jnp.int32)
    if required is None:
        required = jnp.zeros((texts, 0), bool) & (first > 0)[:, None]

    def repeated(x: jax.Array) -> jax.Array:
        return jnp.broadcast_to(x[:, None], (texts, beams, *x.shape[1:]))

    def flat(x: jax.Array) -> jax.Array:
        return x.reshape(texts * beams, *x.shape[2:])

    def unfinished(now: Beams) -> jax.Array:
        # Before the first token nothing is finished.
        last = now.tokens[:, :, jnp.maximum(now.place - 1, 0)]
        return (now.place < length) & ((now.place == 0) | (last != end).any())

    def extended(now: Beams) -> Beams:
        before = now.tokens[:, :, jnp.maximum(now.place - 1, 0)]
        last = jnp.where(now.place == 0, repeated(first), before)
        logits, state = step(now.state, flat(last), now.place)
        chances = jax.nn.log_softmax(logits.astype(jnp.float32)).reshape(texts, beams, -1)
        count, size = now.left.shape[-1], chances.shape[-1]
        numbers = jnp.arange(size)[None, None]
        allowed = _allowed(now.left, numbers, length - now.place, end, first_required)
        chances = jnp.where(allowed, chances, -jnp.inf)
        ended = ((now.place > 0) & (last == end))[..., None]
        chances = jnp.where(ended, jnp.where(numbers == end, 0.0, -jnp.inf), chances)
        scores, places = jax.lax.top_k(
            (now.scores[..., None] + chances).reshape(texts, beams * size), beams
        )
        parent, token = places // size, places % size

        def chosen(x: jax.Array) -> jax.Array:
            index = parent.reshape(texts, beams, *[1] * (x.ndim - 2))
            return jnp.take_along_axis(x, index, axis=1)

        tokens = chosen(now.tokens)
        tokens = jax.lax.dynamic_update_slice_in_dim(tokens, token[..., None], now.place, axis=2)
        left = chosen(now.left) & (
            token[..., None] != first_required + jnp.arange(count)[None, None]
        )
        state = jax.tree.map(lambda x: flat(chosen(x.reshape(texts, beams, *x.shape[1:]))), state)
        return Beams(now.place + 1, state, tokens, scores, left)

    zeros = repeated(jnp.zeros_like(first))
    empty = jnp.full((1, 1, length), end, jnp.int32) + zeros[..., None]
    # All beams start identical, so only the first one is live.
    scores = jnp.where(jnp.arange(beams) == 0, 0.0, -jnp.inf)[None] + zeros.astype(jnp.float32)
    start = Beams(
        jnp.int32(0),
        jax.tree.map(lambda x: flat(repeated(x)), state),
        empty,
        scores,
        repeated(required),
    )
    last = jax.lax.while_loop(unfinished, extended, start)
    sizes = (last.tokens != end).sum(-1, dtype=jnp.float32) + 1
    best = (last.scores / sizes**penalty).argmax(-1)
    return jnp.take_along_axis(last.tokens, best[:, None, None], axis=1)[:, 0]


def _allowed(
    left: jax.Array, numbers: jax.Array, room: jax.Array, end: int, first_required: int
) -> jax.Array:
    """Masks the allowed next tokens, bool [texts, beams, vocabulary], leaving room for required ones.

    Args:
      left: the required tokens that are still to be written, bool [texts, beams, required tokens].
      numbers: all tokens, [1, 1, vocabulary].
      room: how many tokens may still come.
      end: the token that ends a text.
      first_required: the first of the required tokens.
    """
    count, missing = left.shape[-1], left.sum(-1, keepdims=True)
    allowed = jnp.where(numbers == end, missing == 0, missing < room)
    if not count:
        return allowed
    is_required = (numbers >= first_required) & (numbers < first_required + count)
    of_required = jnp.take(left, jnp.clip(numbers[0, 0] - first_required, 0, count - 1), -1)
    return jnp.where(is_required, of_required, allowed)
