"""Hand-written algorithms with compressed messages; on one device only the compression error remains."""

from functools import reduce

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import jaxdist as jd
from benchmarks.by_hand.problem import (
    RULE,
    WORKERS,
    Pair,
    begun,
    each_moved,
    gradients,
    gradients_at,
    mean,
    minus,
    moved,
    plus,
    ring,
    stacked,
)

RATIO = 0.01


def largest(tree):
    """The hundredth of every worker's entries of a leaf that is largest, and zeros."""

    def of(x):
        flat = x.ravel()
        _, places = lax.top_k(jnp.abs(flat), max(1, round(RATIO * flat.size)))
        return jnp.zeros_like(flat).at[places].set(flat[places]).reshape(x.shape)

    return jax.tree.map(jax.vmap(of), tree)


def choco() -> Pair:
    """h_i += C(x_i + u_i - h_i); x_i += u_i + c (W h - h)_i."""

    def init(params):
        x, m = begun(params)
        return x, m, jax.tree.map(jnp.zeros_like, x)

    def step(state, batch):
        x, m, h = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)
        h = plus(h, largest(minus(x, h)))
        x = jax.tree.map(lambda x, mixed, h: x + 0.05 * (mixed - h), x, ring(h), h)
        return (x, m, h), value

    top, topology = jd.compress.top_k(RATIO), jd.topology.ring(WORKERS)
    algorithm = jd.choco(RULE, topology, top, consensus_step=0.05)
    return Pair(algorithm, init, step, lambda state: state[0])


def dgc() -> Pair:
    """Momentum on every worker, of which the largest entries are sent, and then cleared."""

    def step(state, batch):
        x, u, v = state
        value, g = gradients_at(x, batch)
        u = jax.tree.map(lambda u, g: 0.9 * u + g, u, g)
        v = jax.tree.map(lambda v, u: v + 0.05 * u, v, u)
        sent = largest(v)
        u, v = (jax.tree.map(lambda x, s: jnp.where(s != 0, 0, x), of, sent) for of in (u, v))
        return (minus(x, mean(sent)), u, v), value

    def init(params):
        zeros = jax.tree.map(jnp.zeros_like, stacked(params))
        return params, zeros, zeros

    return Pair(jd.dgc(0.05, ratio=RATIO), init, step, lambda state: state[0])


def demo() -> Pair:
    """Of every worker's momentum the largest frequencies of each chunk are sent, and taken out."""
    k, n = np.meshgrid(np.arange(64), np.arange(64), indexing="ij")
    cosines = np.sqrt(2 / 64) * np.cos(np.pi * (2 * n + 1) * k / 128)
    cosines[0] /= np.sqrt(2)
    cosines = cosines.astype(np.float32)

    def fast(x):
        rows = x.reshape(-1, 64) @ cosines.T
        _, places = lax.top_k(jnp.abs(rows), 8)
        rows = jnp.put_along_axis(
            jnp.zeros_like(rows), places, jnp.take_along_axis(rows, places, 1), 1, inplace=False
        )
        return (rows @ cosines).reshape(x.shape)

    def step(state, batch):
        x, inner, m = state
        value, g = gradients_at(x, batch)
        m = jax.tree.map(lambda m, g: 0.999 * m + g, m, g)
        sent = jax.tree.map(jax.vmap(fast), m)
        return (*moved(RULE, mean(sent), inner, x), minus(m, sent)), value

    def init(params):
        return params, RULE.init(params), jax.tree.map(jnp.zeros_like, stacked(params))

    return Pair(jd.demo(RULE), init, step, lambda state: state[0])


def sign_majority() -> Pair:
    """A step along the sign that most workers' gradients have."""

    def step(state, batch):
        x, m = state
        value, g = gradients_at(x, batch)

        def vote(g):
            ayes = reduce(jnp.add, [(g[i] >= 0).astype(jnp.int8) for i in range(WORKERS)])
            return jnp.where(2 * ayes >= WORKERS, jnp.float32(1), jnp.float32(-1))

        return moved(RULE, jax.tree.map(vote, g), m, x), value

    def init(params):
        return params, RULE.init(params)

    return Pair(jd.sign_majority(RULE), init, step, lambda state: state[0])


def _signs(x):
    """The signs of every row of the last axis, times its mean magnitude."""
    scale = jnp.abs(x).mean(-1, keepdims=True)
    return jnp.where(x >= 0, scale, -scale)


def _packed_signs(x):
    """The same, by way of eight signs in a byte, as they would be sent to another device."""
    scale = jnp.abs(x).mean(-1, keepdims=True)
    signs = jnp.unpackbits(jnp.packbits(x >= 0, axis=-1), axis=-1, count=x.shape[-1])
    return jnp.where(signs > 0, scale, -scale)


def one_bit_adam(signs=_signs) -> Pair:
    """Adam for four steps; then v is frozen, and m is a mean of signs, compressed again, with residuals."""

    def step(state, batch):
        x, m, v, errors, t = state
        value, g = gradients_at(x, batch)

        def exact(rooms):
            g, m, v, errors = rooms
            g = mean(g)
            m = jax.tree.map(lambda m, g: 0.9 * m + 0.1 * g, m, g)
            return m, jax.tree.map(lambda v, g: 0.999 * v + 0.001 * g * g, v, g), errors

        def compressed(rooms):
            g, m, v, (first, second) = rooms
            # Every worker averages and compresses a quarter of each leaf: rows [workers, quarters, n].
            ahead = jax.tree.map(
                lambda m, g, e: (0.9 * m[None] + 0.1 * g).reshape(e.shape) + e, m, g, first
            )
            sent = jax.tree.map(signs, ahead)
            target = plus(mean(sent), second)
            again = jax.tree.map(signs, target)
            m = jax.tree.map(lambda again, m: again.reshape(m.shape), again, m)
            return m, v, (minus(ahead, sent), minus(target, again))

        m, v, errors = lax.cond(t < 4, exact, compressed, (g, m, v, errors))
        k = (t + 1).astype(jnp.float32)
        scale, frozen = 1 / (1 - 0.9**k), 1 / (1 - 0.999 ** jnp.minimum(k, 4))
        x = jax.tree.map(
            lambda x, m, v: x - 0.001 * (m * scale) / (jnp.sqrt(v * frozen) + 1e-8), x, m, v
        )
        return (x, m, v, errors, t + 1), value

    def init(params):
        zeros = jax.tree.map(jnp.zeros_like, params)
        second = jax.tree.map(lambda x: jnp.zeros((WORKERS, x.size // WORKERS)), params)
        return params, zeros, zeros, (stacked(second), second), jnp.int32(0)

    return Pair(jd.one_bit_adam(0.001, warmup_steps=4), init, step, lambda state: state[0])


def one_bit_adam_in_bytes() -> Pair:
    """The same with signs packed into bytes."""
    return one_bit_adam(_packed_signs)


METHODS = {
    "choco": choco,
    "one_bit_adam": one_bit_adam,
    "dgc": dgc,
    "demo": demo,
    "sign_majority": sign_majority,
}
