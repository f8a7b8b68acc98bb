"""What the invariants of topologies share: cases, products, checks of decompositions."""

import numpy as np
import pytest

from jaxdist.topology import CATALOGUE

POWERS_OF_TWO = {"hypercube", "one_peer_hypercube"}
SIZES = [*range(1, 14), 16, 21, 32]
# By default: the smallest, a power of two, and one that makes a rectangle.
FEW_SIZES = (1, 2, 3, 8, 12)


def _cases(sizes):
    return [
        pytest.param(name, n, id=f"{name}-{n}", marks=() if n in FEW_SIZES else pytest.mark.slow)
        for name in CATALOGUE
        for n in sizes
        if name not in POWERS_OF_TWO or n & (n - 1) == 0
    ]


def _steps(graph):
    return range(graph.period)


def _product(graph):
    """What one period does, written as plain matrix products."""
    product = np.eye(graph.size)
    for step in _steps(graph):
        product = graph.matrix(step) @ product
    return product


def _from_permutations(graph, step):
    sources, weights = graph.permutations(step)
    matrix = np.zeros((graph.size, graph.size))
    for source, weight in zip(sources, weights, strict=True):
        for receiver in range(graph.size):
            matrix[receiver, source[receiver]] += weight[receiver]
    return matrix


def _check_permutations(graph, step):
    sources, weights = graph.permutations(step)
    linked = (graph.matrix(step) != 0) & ~np.eye(graph.size, dtype=bool)
    degree = max(linked.sum(axis=0).max(), linked.sum(axis=1).max())
    assert sources.dtype == np.int32
    assert weights.dtype == np.float64
    assert sources.shape == weights.shape
    assert len(sources) <= degree + 1
    assert (np.sort(sources, axis=1) == np.arange(graph.size)).all()
    assert sources[0].tolist() == list(range(graph.size))
    assert (weights[0] == graph.matrix(step).diagonal()).all()
    assert (_from_permutations(graph, step) == graph.matrix(step)).all()
