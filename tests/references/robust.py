"""References of the robust aggregators, of Byzantine workers, and of the moving average of readouts.

An aggregator takes the messages that count, G [n, d] -> [d], n at least 1. An attack is a function of a
Byzantine worker's true gradient [d] and of the honest gradients [h, d], and returns what that worker reports.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np

from .local_updates import clipped


def _middle(values):
    """The middle value; of an even number the mean of the two in the middle."""
    ordered, n = sorted(values), len(values)
    return (ordered[(n - 1) // 2] + ordered[n // 2]) / 2


def median(G):
    """The median of every coordinate. (Yin et al. 2018.)"""
    return np.array([_middle(column) for column in G.T])


def trimmed_mean(G, count):
    """The mean of every coordinate without its count least and count greatest. (Yin et al. 2018.)

    Choice: of fewer than 2 count + 1 messages (n - 1) // 2 go at each end, which is the median.
    """
    n = len(G)
    if n < 2 * count + 1:
        count = (n - 1) // 2
    return np.array([np.mean(sorted(column)[count : n - count]) for column in G.T])


def krum(G, byzantine, selected=1):
    """The mean of the `selected` messages of least score. (Blanchard et al. 2017.)

    The score is the sum of the squared distances to the n - byzantine - 2 nearest others.
    Choices: at least one other counts, if there is any; at most n are selected; ties go by index.
    """
    n, scores = len(G), []
    for i in range(n):
        distances = sorted(((G[i] - G[j]) ** 2).sum() for j in range(n) if j != i)
        scores.append(sum(distances[: max(n - byzantine - 2, 1)]))
    best = sorted(range(n), key=lambda i: (scores[i], i))[:selected]
    return G[best].mean(0)


def geometric_median(G, iterations, epsilon):
    """v = sum w_i G_i / sum w_i, w_i = 1 / max(epsilon, |G_i - v|), from the median. (Pillutla et al.)"""
    v = median(G)
    for _ in range(iterations):
        weights = np.array([1 / max(epsilon, np.linalg.norm(g - v)) for g in G])
        v = weights @ G / weights.sum()
    return v


def centered_clipping(G, radius, iterations, v):
    """v = v + mean (G_i - v) min(1, radius / |G_i - v|). (Karimireddy et al. 2021.)"""
    for _ in range(iterations):
        v = v + np.mean([clipped(g - v, radius) for g in G], 0)
    return v


def median_norm(G):
    """The mean of the messages, each scaled to at most the median of their norms."""
    bound = _middle([np.linalg.norm(g) for g in G])
    return np.mean([clipped(g, bound) for g in G], 0)


AGGREGATORS = {
    aggregator.__name__: aggregator
    for aggregator in (median, trimmed_mean, krum, geometric_median, centered_clipping, median_norm)
}


def reducer(name, *args, **kwargs):
    """The aggregator of this name, with its arguments after G, as the `mean` of a reference.

    Centered clipping is given no v: it starts from its previous result, zero at first.
    """
    aggregator = AGGREGATORS[name]

    def begin_mean(W, n):
        previous = np.zeros(n)

        def mean(G):
            nonlocal previous
            centre = dict(v=previous) if aggregator is centered_clipping else {}
            previous = aggregator(G, *args, **kwargs, **centre)
            return previous

        return mean

    return begin_mean


def sign_flip(scale):
    """-scale times the Byzantine worker's own gradient."""
    return lambda g, honest: -scale * g


def a_little_is_enough(z):
    """mean - z std of the honest gradients, by coordinate; std divides by h. (Baruch et al. 2019.)"""
    return lambda g, honest: honest.mean(0) - z * honest.std(0)


def inner_product(epsilon):
    """-epsilon times the mean of the honest gradients. (Xie et al. 2020.)"""
    return lambda g, honest: -epsilon * honest.mean(0)


@dataclass(frozen=True)
class _Lying:
    """A Problem in everything but its gradient."""

    problem: Any
    byzantine: tuple
    attack: Any

    def __getattr__(self, name):
        return getattr(object.__getattribute__(self, "problem"), name)

    def gradient(self, t, points):
        """The true gradients, the rows of the Byzantine workers replaced."""
        G = self.problem.gradient(t, points)
        honest = G[[i for i in range(len(G)) if i not in self.byzantine]]
        return np.stack(
            [self.attack(g, honest) if i in self.byzantine else g for i, g in enumerate(G)]
        )


def lying(problem, byzantine, attack):
    """The problem, but the workers with the indices `byzantine` report `attack` for their gradient.

    Every worker that is not Byzantine is honest, whether or not the method uses its gradient in that step.
    """
    return _Lying(problem, tuple(byzantine), attack)


def averaged(trace, decay):
    """a_0 = r_0; a_t = decay a_(t-1) + (1 - decay) r_t, of the readouts r of a trace."""
    averages = [np.array(trace.readout[0])]
    for r in trace.readout[1:]:
        averages.append(decay * averages[-1] + (1 - decay) * r)
    return averages
