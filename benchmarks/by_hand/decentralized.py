"""Algorithms in which every worker averages with its neighbors, written by hand on stacked arrays."""

from functools import reduce

import jax
import jax.numpy as jnp
import numpy as np

import jaxdist as jd
from benchmarks.by_hand.problem import (
    RULE,
    WORKERS,
    Pair,
    begun,
    each_moved,
    gradients,
    minus,
    plus,
    ring,
    stacked,
)

RING = jd.topology.ring(WORKERS)


def gossip() -> Pair:
    """x_i <- the mean of x + u over the neighbors on a ring."""

    def step(state, batch):
        x, m = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)
        return (ring(x), m), value

    return Pair(jd.gossip(RULE, RING), begun, step, lambda state: state[0])


def push_sum() -> Pair:
    """Numerators and weights, which every worker sends to those one and two places ahead."""

    def spread(tree):
        return jax.tree.map(lambda n: (n + jnp.roll(n, 1, 0) + jnp.roll(n, 2, 0)) / 3, tree)

    def points(state):
        n, w, _ = state
        return jax.tree.map(lambda n: n / w.reshape(-1, *[1] * (n.ndim - 1)), n)

    def init(params):
        x, m = begun(params)
        return x, jnp.ones(WORKERS), m

    def step(state, batch):
        n, w, m = state
        x = points(state)
        value, g = gradients(x, batch)
        u, m = jax.vmap(RULE.update)(g, m, x)
        return (spread(plus(n, u)), spread(w), m), value

    return Pair(jd.push_sum(RULE, jd.topology.exponential(WORKERS)), init, step, points)


def gradient_tracking() -> Pair:
    """y <- W (y + g - g'), with g' the gradient of the step before; x <- W (x + inner(y))."""

    def init(params):
        x, m = begun(params)
        zeros = jax.tree.map(jnp.zeros_like, x)
        return x, zeros, zeros, m, jnp.int32(0)

    def step(state, batch):
        x, y, before, m, t = state
        value, g = gradients(x, batch)
        y = plus(y, minus(g, before))
        y = jax.lax.cond(t == 0, lambda y: y, ring, y)
        x, m = each_moved(y, m, x)
        return (ring(x), y, g, m, t + 1), value

    return Pair(jd.gradient_tracking(RULE, RING), init, step, lambda state: state[0])


def _corrected(algorithm, combine) -> Pair:
    """`combine(x, x + u + d)` returns the new x, and what is added to the correction d."""

    def init(params):
        x, m = begun(params)
        return x, jax.tree.map(jnp.zeros_like, x), m

    def step(state, batch):
        x, d, m = state
        value, g = gradients(x, batch)
        phi, m = each_moved(g, m, x)
        x, change = combine(x, plus(phi, d))
        return (x, plus(d, change), m), value

    return Pair(algorithm, init, step, lambda state: state[0])


def exact_diffusion() -> Pair:
    """phi = x + u + d; x <- (phi + W phi) / 2; d <- d + x - phi."""

    def combine(x, phi):
        new = jax.tree.map(lambda phi, mixed: (phi + mixed) / 2, phi, ring(phi))
        return new, minus(new, phi)

    return _corrected(jd.exact_diffusion(RULE, RING), combine)


def _momentum(method, rule) -> Pair:
    """`rule(x, m, g)` returns the new x and m."""

    def init(params):
        x, _ = begun(params)
        return x, jax.tree.map(jnp.zeros_like, x)

    def step(state, batch):
        x, m = state
        value, g = gradients(x, batch)
        return rule(x, m, g), value

    return Pair(method(0.05, RING, momentum=0.9), init, step, lambda state: state[0])


def quasi_global_momentum() -> Pair:
    """Momentum along the displacement after mixing."""

    def rule(x, m, g):
        ahead = jax.tree.map(lambda x, m, g: x - 0.05 * (0.9 * m + g), x, m, g)
        new = ring(ahead)
        return new, jax.tree.map(lambda m, x, new: 0.9 * m + 0.1 * (x - new) / 0.05, m, x, new)

    return _momentum(jd.quasi_global_momentum, rule)


def decentlam() -> Pair:
    """Momentum along the gradient and the effect of mixing."""

    def rule(x, m, g):
        mixed = ring(jax.tree.map(lambda x, g: x - 0.05 * g, x, g))
        m = jax.tree.map(lambda m, x, mixed: 0.9 * m + (x - mixed) / 0.05, m, x, mixed)
        return jax.tree.map(lambda x, m: x - 0.05 * m, x, m), m

    return _momentum(jd.decentlam, rule)


def d2() -> Pair:
    """phi = x + u + d; x <- W phi; d <- d + x - phi."""

    def mixed(phi):
        return jax.tree.map(lambda phi, mixed: (phi + mixed) / 2, phi, ring(phi))

    def combine(x, phi):
        new = mixed(phi)
        return new, minus(new, phi)

    lazy = jd.topology.from_matrix((np.eye(WORKERS) + RING.matrix(0)) / 2)
    return _corrected(jd.d2(RULE, lazy), combine)


def extra() -> Pair:
    """x' = W x + u + d; d <- d + (W x - x) / 2."""

    def combine(x, phi):
        change = minus(ring(x), x)
        return plus(phi, change), jax.tree.map(lambda change: change / 2, change)

    return _corrected(jd.extra(RULE, RING), combine)


def relay() -> Pair:
    """Sums of parameters along a chain, of which every worker keeps those from its left and its right."""

    def column(numbers, x):
        return jnp.array(numbers, x.dtype).reshape(-1, *[1] * (x.ndim - 1))

    def init(params):
        x, m = begun(params)
        left = jax.tree.map(lambda x: x * column([0, 1, 2, 3], x), x)
        right = jax.tree.map(lambda x: x * column([3, 2, 1, 0], x), x)
        return x, m, left, right

    def step(state, batch):
        x, m, left, right = state
        value, g = gradients(x, batch)
        h, m = each_moved(g, m, x)
        left = jax.tree.map(lambda h, m: (h + m).at[-1].set(0), h, left)
        left = jax.tree.map(lambda sent: jnp.roll(sent, 1, 0), left)
        right = jax.tree.map(lambda h, m: (h + m).at[0].set(0), h, right)
        right = jax.tree.map(lambda sent: jnp.roll(sent, -1, 0), right)
        x = jax.tree.map(lambda h, a, b: (h + a + b) / WORKERS, h, left, right)
        return (x, m, left, right), value

    return Pair(jd.relay(RULE, jd.topology.chain(WORKERS)), init, step, lambda state: state[0])


def event_triggered() -> Pair:
    """Gossip of the parameters that were last sent: those that have changed by more than the threshold."""

    def init(params):
        x, m = begun(params)
        return x, m, stacked(params)

    def step(state, batch):
        x, m, sent = state
        value, g = gradients(x, batch)
        x, m = each_moved(g, m, x)
        squares = jax.tree.map(lambda a, b: jnp.square(a - b).sum(range(1, a.ndim)), x, sent)
        sends = jnp.sqrt(reduce(jnp.add, jax.tree.leaves(squares))) > 1.0

        def chosen(new, old):
            return jnp.where(sends.reshape(-1, *[1] * (new.ndim - 1)), new, old)

        sent = jax.tree.map(chosen, x, sent)
        return (plus(x, minus(ring(sent), sent)), m, sent), value

    algorithm = jd.event_triggered(RULE, RING, threshold=1.0)
    return Pair(algorithm, init, step, lambda state: state[0])


METHODS = {
    "gossip": gossip,
    "push_sum": push_sum,
    "gradient_tracking": gradient_tracking,
    "exact_diffusion": exact_diffusion,
    "d2": d2,
    "extra": extra,
    "quasi_global_momentum": quasi_global_momentum,
    "decentlam": decentlam,
    "relay": relay,
    "event_triggered": event_triggered,
}
