"""Prints the CPU seconds until a first step is done, and the traces of the loss: first_step.py WAY BLOCKS."""

import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

WIDTH = 32
traces = []


class Block(nnx.Module):
    """A transformer block with dropout."""

    def __init__(self, rngs):
        self.norm = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, WIDTH, decode=False, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 2 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(2 * WIDTH, WIDTH, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)

    def __call__(self, x):
        """Adds attention and an MLP to the tokens."""
        x = x + self.attention(self.norm(x))
        return x + self.dropout(self.down(nnx.gelu(self.up(x))))


def loss(model, x, key=None):
    """The mean square of the outputs."""
    traces.append(None)
    return jnp.mean(model(x) ** 2), {}


def by_jaxdist(model, rule, x):
    """One step, including the import of jaxdist."""
    import jaxdist as jd

    trainer = jd.execute(jd.all_reduce(rule), loss, workers=1)
    return trainer.step(trainer.init(model), x[None])


def by_flax(model, rule, x):
    """One step with the functional API, which is Flax's fastest."""
    graph, params, rest = nnx.split(model, nnx.Param, ...)

    def of_params(params, rest):
        merged = nnx.merge(graph, params, rest, copy=True)
        return loss(merged, x)[0], nnx.split(merged, nnx.Param, ...)[2]

    def step(params, rest, moments):
        grads, rest = jax.grad(of_params, has_aux=True)(params, rest)
        updates, moments = rule.update(grads, moments, params)
        return optax.apply_updates(params, updates), rest, moments

    return jax.jit(step, donate_argnums=(0, 1, 2))(params, rest, jax.jit(rule.init)(params))


network = nnx.Sequential(*(Block(nnx.Rngs(i)) for i in range(int(sys.argv[2]))))
jax.block_until_ready(nnx.state(network, nnx.Param))
began, first_step = time.process_time(), {"jaxdist": by_jaxdist, "flax": by_flax}[sys.argv[1]]
jax.block_until_ready(first_step(network, optax.adamw(1e-3), np.ones((2, 8, WIDTH), np.float32)))
print(time.process_time() - began, len(traces))
