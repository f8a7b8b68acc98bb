"""Optimisers that know the shapes within a worker's vector."""

import math

import numpy as np

from .inner import Inner


def muon(lr, beta=0.95, ns_steps=5, weight_decay=0.0):
    """Muon on ONE matrix [rows, columns], in the arithmetic of optax.contrib.muon. (Jordan et al. 2024.)

    m = beta m + (1 - beta) g;  Y = beta m / (1 - beta^(k + 1)) + (1 - beta) g / (1 - beta^k), k from 1;
    Y = Y / (|Y|_F + 1e-8);  ns_steps times Y = a Y + b (Y Y') Y + c (Y Y')^2 Y;
    u = -lr (sqrt(max(1, columns / rows)) Y + weight_decay x).
    """
    a, b, c = 3.4445, -4.7750, 2.0315

    def update(g, state, x):
        k, m = state
        k, m = k + 1, beta * m + (1 - beta) * g
        Y = beta * m / (1 - beta ** (k + 1)) + (1 - beta) * g / (1 - beta**k)
        Y = Y / (np.sqrt((Y * Y).sum()) + 1e-8)
        for _ in range(ns_steps):
            A = Y @ Y.T
            Y = a * Y + b * A @ Y + c * A @ A @ Y
        rows, columns = g.shape
        return -lr * (np.sqrt(max(1, columns / rows)) * Y + weight_decay * x), (k, m)

    return Inner(lambda x: (0, np.zeros_like(x)), update)


def by_blocks(blocks):
    """An Inner on the flat vector, of (shape, Inner) that lie one after the other, each in C order."""

    def cut(v):
        parts, at = [], 0
        for shape, _ in blocks:
            parts.append(v[at : at + math.prod(shape)].reshape(shape))
            at += math.prod(shape)
        assert at == len(v), "the blocks are not the whole vector"
        return parts

    def init(x):
        return tuple(inner.init(part) for (_, inner), part in zip(blocks, cut(x), strict=True))

    def update(g, states, x):
        results = [
            inner.update(gradient, state, part)
            for (_, inner), gradient, state, part in zip(
                blocks, cut(g), states, cut(x), strict=True
            )
        ]
        return np.concatenate([np.ravel(u) for u, _ in results]), tuple(s for _, s in results)

    return Inner(init, update)
