"""A GPT as a feature extractor: the hidden state of the last token, for a head that classifies documents.

Radford et al., Improving Language Understanding by Generative Pre-Training, OpenAI, 2018.
"""

from typing import Any

import jax
import jax.numpy as jnp
from flax import linen as nn

from jaxdist.models.gpt import GPT


def last_states(model: GPT, params: Any, tokens: jax.Array) -> jax.Array:
    """The state after the last norm at the last token of each text.

    Args:
      model: the model. Its logits are not computed.
      params: its parameters.
      tokens: integers [texts, length], the token ids plus 1, padded with 0.

    Returns:
      [texts, width].

    Example:
      Padding does not change the result.

      >>> model = GPT(vocabulary=11, context=8, layers=1, heads=1, width=4)
      >>> params = model.init(jax.random.key(0), jnp.zeros((1, 2), int))["params"]
      >>> long, short = jnp.array([[4, 2, 0, 0]]), jnp.array([[4, 2]])
      >>> bool(jnp.allclose(last_states(model, params, long), last_states(model, params, short), atol=1e-6))
      True
    """

    def is_last_norm(module: nn.Module, method: str) -> bool:
        return module.name == "final_norm" and method == "__call__"

    made: Any = model.apply(
        {"params": params}, jnp.maximum(tokens - 1, 0), capture_intermediates=is_last_norm
    )
    (states,) = made[1]["intermediates"]["final_norm"]["__call__"]
    last = jnp.maximum((tokens > 0).sum(-1) - 1, 0)
    return jnp.take_along_axis(states, last[:, None, None], axis=1)[:, 0]
