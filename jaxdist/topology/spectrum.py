"""How fast a topology averages: its second largest eigenvalue modulus, and the rounds that it needs."""

from collections.abc import Sequence

import numpy as np

from jaxdist import limits
from jaxdist.topology.rounds import Round

MOST_PRODUCTS = 10**10  # multiplications in `rounds_to_consensus`, which take about ten seconds


def second_modulus(rounds: Sequence[Round]) -> float:
    """|lambda_2| of the product of the rounds' mixing matrices, the first round applied first.

    If all rounds are circulant, their eigenvectors are the Fourier vectors, and any size is cheap. Otherwise
    the product takes n² memory and its eigenvalues take O(n³) time.

    Args:
      rounds: the rounds of one period.

    Returns:
      The modulus. Values below n x 1e-13 are rounding errors and count as 0, so that a schedule that averages
      exactly gets exactly 0. 0 for one worker.
    """
    n = rounds[0].size
    if n == 1:
        return 0.0
    kernels = [kernel for kernel in map(_kernel, rounds) if kernel is not None]
    if len(kernels) == len(rounds):
        moduli = np.abs(np.prod(np.fft.fft(kernels, axis=1), axis=0))
    else:
        product = _product(rounds)
        same = np.array_equal(product, product.T)
        moduli = np.abs(np.linalg.eigvalsh(product) if same else np.linalg.eigvals(product))
    second = float(np.sort(moduli)[-2])
    return 0.0 if second < n * 1e-13 else second


def rounds_to_consensus(rounds: Sequence[Round], *, within: float, most: int) -> tuple[int, bool]:
    """The rounds of mixing until all workers are near the mean, if one starts at 1 and the others at 0.

    Args:
      rounds: the rounds of one period.
      within: the largest distance of any worker from the mean.
      most: the number of rounds to try; it is lowered if so many rounds would take minutes.

    Returns:
      The number of rounds, and whether they were enough.

    >>> from jaxdist import topology
    >>> rounds_to_consensus(topology.hypercube(8).rounds, within=1e-3, most=100)
    (9, True)
    """
    from scipy import sparse  # slow to import

    n = rounds[0].size
    matrices = [
        sparse.csr_array((graph.weights, (graph.receivers, graph.senders)), shape=(n, n))
        + sparse.diags_array(graph.self_weights)
        for graph in rounds
    ]
    # With circulant matrices all workers are equivalent, so it is enough to start one of them at 1.
    alike = all(_kernel(graph) is not None for graph in rounds)
    values, weights = np.eye(n)[:, : 1 if alike else n], np.ones((n, 1))
    most = min(most, MOST_PRODUCTS // (matrices[0].nnz * values.shape[1]) + 1)
    for step in range(most):
        if np.abs(values / weights - 1 / n).max() < within:
            return step, True
        mixing = matrices[step % len(matrices)]
        values, weights = mixing @ values, mixing @ weights
    return most, False


def _kernel(graph: Round) -> np.ndarray | None:
    """The first column of the matrix if it is circulant, else None."""
    hops = graph.hops
    kernel = np.zeros(graph.size)
    kernel[hops] = graph.weights
    every = np.isin(np.bincount(hops, minlength=graph.size), (0, graph.size)).all()
    if (
        not every
        or (graph.weights != kernel[hops]).any()
        or (graph.self_weights != graph.self_weights[0]).any()
    ):
        return None
    kernel[0] = graph.self_weights[0]
    return kernel


def _product(rounds: Sequence[Round]) -> np.ndarray:
    limits.check(
        limits.DENSE_WORKERS, rounds[0].size, "a topology whose whole mixing matrix is needed"
    )
    if len(rounds) == 1:
        return rounds[0].matrix
    product = np.eye(rounds[0].size)
    for graph in rounds:
        # Multiplying by permutations takes O(degree n²) time instead of O(n³) for a dense product.
        sources, weights = graph.permutations
        terms = [w[:, None] * product[s] for s, w in zip(sources, weights, strict=True)]
        product = np.stack(terms).sum(axis=0)
    return product
