"""Continues a text, token by token; the keys and values of earlier tokens are computed once."""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.models import lora
from jaxdist.models.gpt import GPT
from jaxdist.models.llama import Llama


def generate(
    model: GPT | Llama,
    params: Any,
    tokens: jax.Array | np.ndarray,
    *,
    length: int,
    key: jax.Array,
    temperature: float = 1.0,
    top: int | None = None,
) -> jax.Array:
    """Samples the tokens that follow a prompt.

    Args:
      model: the model.
      params: its parameters, or those of `jd.models.lora`, which need not be merged.
      tokens: the prompts, integers [batch, tokens] with at least one token.
      length: the number of new tokens; together with `tokens` at most the model's context.
      key: a random key.
      temperature: below 1 likely tokens are drawn more often; 0: always the most likely one.
      top: draw among this many of the most likely tokens. None means among all.

    Returns:
      int32 [batch, length].

    Raises:
      Refused: there is no token to begin with, or the text does not fit into the context.

    Example:
      >>> model = GPT(vocabulary=11, context=8, layers=1, heads=1, width=4)
      >>> start = jnp.array([[3, 1]])
      >>> params = model.init(jax.random.key(0), start)["params"]
      >>> generate(model, params, start, length=6, key=jax.random.key(1)).shape
      (1, 6)
    """
    start = jnp.asarray(tokens, jnp.int32)
    if start.ndim != 2 or not start.shape[1] or start.shape[1] + length > model.context:
        raise Refused(
            f"tokens of shape {start.shape} and length={length}: expected [batch, tokens] with one token or "
            f"more, and at most {model.context} together, the context of the model; write a smaller length"
        )
    if isinstance(model, Llama):  # the cache has a place for every position of the context
        model = model.clone(context=start.shape[1] + length)
    return _sample(model, length, top, params, start, key, jnp.float32(temperature))


@partial(jax.jit, static_argnums=(0, 1, 2))
def _sample(
    model: Any,
    length: int,
    top: int | None,
    params: Any,
    tokens: jax.Array,
    key: jax.Array,
    temperature: jax.Array,
) -> jax.Array:
    def read(cache: Any, tokens: jax.Array) -> tuple[jax.Array, Any]:
        if "lora" in params:
            return lora.apply(model, params, tokens, collections=cache, mutable=["cache"])
        return model.apply({"params": params, **cache}, tokens, mutable=["cache"])

    def step(carry: Any, key: jax.Array) -> tuple[Any, jax.Array]:
        logits, cache = read(*carry)
        scores = logits[:, -1].astype(jnp.float32)
        if top is not None:
            least = jax.lax.top_k(scores, min(top, model.vocabulary))[0][:, -1:]
            scores = jnp.where(scores < least, -jnp.inf, scores)
        drawn = jax.random.categorical(key, scores / jnp.maximum(temperature, 1e-6))
        drawn = drawn.astype(jnp.int32)
        return (cache, drawn[:, None]), drawn

    # The last token of the prompt is left to the scan, so that the logits of the others are never computed.
    if tokens.shape[1] > 1:
        cache = read({}, tokens[:, :-1])[1]
    else:
        cache = jax.tree.map(jnp.zeros_like, read({}, tokens)[1])
    return jax.lax.scan(step, (cache, tokens[:, -1:]), jax.random.split(key, length))[1].T
