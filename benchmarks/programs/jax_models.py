"""The models in plain JAX, for the programs by hand, by jaxdist and by FedJAX."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from workloads import HEADS, LAYERS, WIDTH

Params = dict[str, jax.Array]


def loss(model: str, params: Params, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    """The mean cross entropy of a batch of inputs and labels."""
    x, labels = batch
    logits = {"mlp": mlp, "convnet": convnet, "gpt": gpt}[model](params, x)
    chosen = jnp.take_along_axis(logits, labels[..., None], axis=-1)[..., 0]
    return (jax.nn.logsumexp(logits, axis=-1) - chosen).mean()


def dense(params: Params, name: str, x: jax.Array) -> jax.Array:
    """A dense layer."""
    return x @ params[f"{name}.weight"] + params[f"{name}.bias"]


def mlp(params: Params, x: jax.Array) -> jax.Array:
    """Logits of [batch, 784]."""
    return dense(params, "last", jax.nn.relu(dense(params, "first", x)))


def convnet(params: Params, x: jax.Array) -> jax.Array:
    """Logits of [batch, 28, 28, 1]: two convolutions, each halved by a maximum, then a mean."""
    for name in ("first", "second"):
        weight, bias = params[f"{name}.weight"], params[f"{name}.bias"]
        kinds = ("NHWC", "HWIO", "NHWC")
        x = lax.conv_general_dilated(x, weight, (1, 1), "SAME", dimension_numbers=kinds) + bias
        # Maxima of slices: JAX on CPUs is slow at the gradient of a window's maximum.
        x = jax.nn.relu(x)
        x = jnp.maximum(x[:, ::2], x[:, 1::2])
        x = jnp.maximum(x[:, :, ::2], x[:, :, 1::2])
    return dense(params, "last", x.mean((1, 2)))


def norm(params: Params, name: str, x: jax.Array) -> jax.Array:
    """LayerNorm over the last axis."""
    x = (x - x.mean(-1, keepdims=True)) * lax.rsqrt(x.var(-1, keepdims=True) + 1e-5)
    return x * params[f"{name}.weight"] + params[f"{name}.bias"]


def gpt(params: Params, text: jax.Array) -> jax.Array:
    """Logits of the next token, for tokens [batch, tokens]."""
    x = params["tokens.weight"][text] + params["positions.weight"]
    for block in (f"blocks.{number}" for number in range(LAYERS)):
        inputs = norm(params, f"{block}.before_attention", x)
        of_heads: Any = (*x.shape[:2], 3, HEADS, WIDTH // HEADS)
        query, key, value = jnp.moveaxis(
            dense(params, f"{block}.attention", inputs).reshape(of_heads), 2, 0
        )
        mixed = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x = x + dense(params, f"{block}.mixed", mixed.reshape(x.shape))
        inputs = norm(params, f"{block}.before_dense", x)
        hidden = jax.nn.gelu(dense(params, f"{block}.wide", inputs))
        x = x + dense(params, f"{block}.narrow", hidden)
    return norm(params, "norm", x) @ params["last.weight"]
