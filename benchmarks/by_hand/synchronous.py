"""Algorithms in which all workers take the same step, written by hand."""

from functools import reduce

import jax
import jax.numpy as jnp

import jaxdist as jd
from benchmarks.by_hand.problem import (
    RULE,
    WORKERS,
    Pair,
    gradients_at,
    mean,
    mean_gradient,
    moved,
)


def _init(params):
    return params, RULE.init(params)


def _along_the_mean(algorithm: jd.Algorithm) -> Pair:
    def step(state, batch):
        x, m = state
        value, g = mean_gradient(x, batch)
        return moved(RULE, g, m, x), value

    return Pair(algorithm, _init, step, lambda state: state[0])


def all_reduce() -> Pair:
    """One step along the gradient of the mean loss."""
    return _along_the_mean(jd.all_reduce(RULE))


def sharded_all_reduce() -> Pair:
    """The same: on one device there is nothing to shard."""
    return _along_the_mean(jd.sharded_all_reduce(RULE))


def _norms(x, batch):
    """The loss, the mean gradient, the mean of the squared norms, and the squared norm of the mean."""
    value, each = gradients_at(x, batch)
    g = mean(each)

    def squared(tree):
        return reduce(jnp.add, [jnp.sum(jnp.square(x)) for x in jax.tree.leaves(tree)])

    return value, g, squared(each) / WORKERS, squared(g)


def noise_scale() -> Pair:
    """All-reduce, and moving averages of the noise and of the signal."""

    def step(state, batch):
        x, m, noise, signal = state
        value, g, mean_square, square = _norms(x, batch)
        new = (mean_square - square) * WORKERS / (WORKERS - 1)
        noise = 0.99 * noise + 0.01 * new
        signal = 0.99 * signal + 0.01 * (square - new / WORKERS)
        return (*moved(RULE, g, m, x), noise, signal), value

    def init(params):
        return *_init(params), jnp.float32(0), jnp.float32(0)

    return Pair(jd.noise_scale(RULE), init, step, lambda state: state[0])


def adascale() -> Pair:
    """A step along the mean gradient, times the gain of averaging."""

    def step(state, batch):
        x, m, mean_square, square = state
        value, g, new_mean_square, new_square = _norms(x, batch)
        mean_square = 0.9 * mean_square + 0.1 * new_mean_square
        square = 0.9 * square + 0.1 * new_square
        gain = jnp.clip(mean_square / square, 1, WORKERS)
        u, m = RULE.update(g, m, x)
        return (jax.tree.map(lambda x, u: x + gain * u, x, u), m, mean_square, square), value

    def init(params):
        return *_init(params), jnp.float32(0), jnp.float32(0)

    return Pair(jd.adascale(RULE, decay=0.9), init, step, lambda state: state[0])


METHODS = {
    "all_reduce": all_reduce,
    "sharded_all_reduce": sharded_all_reduce,
    "noise_scale": noise_scale,
    "adascale": adascale,
}
