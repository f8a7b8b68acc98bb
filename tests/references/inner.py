"""Optimisers of ONE worker's vector, in the arithmetic of the optax optimizers of the same names."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np


class Inner(NamedTuple):
    """init(x) -> state; update(g, state, x) -> (u, state), where u already carries -lr."""

    init: Callable
    update: Callable


def sgd(lr):
    """u = -lr g."""
    return Inner(lambda x: (), lambda g, state, x: (-lr * g, ()))


def momentum(lr, m, nesterov=False):
    """v = g + m v;  u = -lr v, or with nesterov u = -lr (g + m v). (optax.sgd; Sutskever 2013.)"""

    def update(g, v, x):
        v = g + m * v
        return -lr * (g + m * v if nesterov else v), v

    return Inner(np.zeros_like, update)


def delayed_nesterov(lr, b, every):
    """u = -lr g / N;  S = S + g. Each N-th step also: m = b m + S / N;  u = u - lr b m;  S = 0.

    N = every. (Algorithm 3 of 2401.09135 with c = 0; optax has no such optimizer.)
    """

    def update(g, state, x):
        k, S, m = state
        k, S, u = k + 1, S + g, -lr * g / every
        if k % every == 0:
            m = b * m + S / every
            u, S = u - lr * b * m, np.zeros_like(S)
        return u, (k, S, m)

    return Inner(lambda x: (0, np.zeros_like(x), np.zeros_like(x)), update)


def adam(lr, b1=0.9, b2=0.999, eps=1e-8):
    """u = -lr (m / (1 - b1^k)) / (sqrt(v / (1 - b2^k)) + eps), step k from 1. (Kingma & Ba 2015.)

    m = b1 m + (1 - b1) g;  v = b2 v + (1 - b2) g g.
    """

    def update(g, state, x):
        k, m, v = state
        k, m, v = k + 1, b1 * m + (1 - b1) * g, b2 * v + (1 - b2) * g * g
        return -lr * (m / (1 - b1**k)) / (np.sqrt(v / (1 - b2**k)) + eps), (k, m, v)

    return Inner(lambda x: (0, np.zeros_like(x), np.zeros_like(x)), update)


def adagrad(lr, initial=0.1, eps=1e-7):
    """s = s + g g, from s = initial;  u = -lr g / sqrt(s + eps). (Duchi 2011, as in optax.)"""

    def update(g, s, x):
        s = s + g * g
        return -lr * g * np.where(s > 0, 1 / np.sqrt(s + eps), 0.0), s

    return Inner(lambda x: np.full_like(x, initial), update)


def begin(inner, X):
    """One fresh state for each row of X [W, n]: a list of W states."""
    return [inner.init(x) for x in X]


def each(inner, G, states, X):
    """Run inner on every worker by itself: G, X [W, n] and W states -> U [W, n] and W states."""
    results = [inner.update(g, s, x) for g, s, x in zip(G, states, X, strict=True)]
    return np.stack([u for u, _ in results]), [s for _, s in results]
