"""PowerSGD: approximates the mean of the workers' matrices by a product of two thin matrices.

Vogels, Karimireddy, Jaggi, PowerSGD: Practical Low-Rank Gradient Compression, NeurIPS 2019.
arXiv:1905.13727
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.communication.reduction.base import Reducer, Residual, mean, mean_bytes, wide_shape
from jaxdist.compress.feedback import PowerSGD
from jaxdist.type_aliases import PyTree
from jaxdist.utils import keys
from jaxdist.worker.flat import to_parts, unflatten
from jaxdist.worker.layout import warn_of_whole
from jaxdist.worker.shapes import size_bytes


def low_rank(settings: PowerSGD) -> Reducer:
    """The reducer of `jd.compress.power_sgd`: two reductions, the second of which depends on the first.

    Its shared state is the mean factor Q of every matrix, the warm start of the next step. Its local state is
    the approximation error of this worker's matrices.
    """

    def init(tree: PyTree) -> Residual:
        large, _ = _by_size(tree, settings.rank)
        matrices = [(*_matrix(x, settings.rank), wide_shape(x).dtype) for x in large]
        key = keys.key(0)
        warm = [
            jax.random.normal(jax.random.fold_in(key, i), (m, settings.rank), dtype)
            for i, (_, m, dtype) in enumerate(matrices)
        ]
        return Residual(warm, worker.vary([jnp.zeros((n, m), dtype) for n, m, dtype in matrices]))

    def reduced(
        tree: PyTree,
        residual: Residual,
        *,
        key: jax.Array,
        step: jax.Array,
        remembered: bool = False,
    ) -> tuple[PyTree, Residual]:
        def exactly(args: tuple[PyTree, PyTree, PyTree]) -> tuple[PyTree, PyTree, PyTree]:
            tree, warm, kept = args
            return mean(tree), warm, kept

        def compressed(args: tuple[PyTree, PyTree, PyTree]) -> tuple[PyTree, PyTree, PyTree]:
            tree, warm, kept = args
            kept = rescaled(settings.learning_rate, step, kept, remembered=remembered)
            return _products(tree, warm, kept, rank=settings.rank)

        args = worker.vary(tree), residual.shared, worker.vary(residual.local)
        if settings.start:
            out, warm, kept = lax.cond(step < settings.start, exactly, compressed, args)
        else:
            out, warm, kept = compressed(args)
        return out, Residual(warm, kept)

    def bytes_per_step(tree: PyTree, step: int) -> int:
        if step < settings.start:
            return mean_bytes(tree)
        large, small = _by_size(tree, settings.rank)
        numbers = [
            (settings.rank * sum(_matrix(x, settings.rank)), wide_shape(x).dtype) for x in large
        ]
        factors = sum(n * jnp.dtype(dtype).itemsize for n, dtype in numbers)
        return factors + mean_bytes(small)

    return Reducer(init, reduced, bytes_per_step)


def _matrix(x: Any, rank: int) -> tuple[int, ...]:
    """The rows and columns of a leaf as a matrix; empty if the factors would not be smaller."""
    n, m = (x.shape[0], x.size // max(x.shape[0], 1)) if x.ndim > 1 else (0, 0)
    return (n, m) if rank * (n + m) < n * m else ()


def _by_size(tree: PyTree, rank: int) -> tuple[list[Any], list[Any]]:
    """The leaves whose factors are smaller than the leaf, and the others."""
    leaves = jax.tree.leaves(tree)
    return [x for x in leaves if _matrix(x, rank)], [x for x in leaves if not _matrix(x, rank)]


def _products(
    tree: PyTree, warm: list[Any], kept: list[Any], *, rank: int
) -> tuple[PyTree, list[Any], list[Any]]:
    """The mean as products P Q^T, the next warm start Q, and the new residuals of this worker."""
    dot = partial(jnp.dot, precision="highest")
    large, small = _by_size(tree, rank)
    matrices = [
        (x if x.ndim == 2 else to_parts(x, len(x))).astype(e.dtype) + e
        for x, e in zip(large, kept, strict=True)
    ]
    p, small = mean(([dot(m, q) for m, q in zip(matrices, warm, strict=True)], small))
    warn_of_whole(
        f"power_sgd({rank}), whose QR decomposition takes the whole factor of the tallest matrix,",
        max(map(size_bytes, p), default=0),
        "write a smaller rank, or compress with jd.compress.chunked_top_k(64, chunk=4096)",
    )
    p = [jnp.linalg.qr(x)[0] for x in p]
    right = [dot(m.T, x) for m, x in zip(matrices, p, strict=True)]
    warm = mean(right)
    approximate = iter([dot(x, q.T) for x, q in zip(p, warm, strict=True)])
    # The residual is computed with this worker's own Q, not with the mean Q. Otherwise the difference
    # between its gradients and the mean would accumulate in the residual without bound.
    kept = [m - dot(x, q.T) for m, x, q in zip(matrices, p, right, strict=True)]
    exact = iter(small)
    leaves, structure = jax.tree.flatten(tree)
    out = [
        unflatten(next(approximate), x.shape).astype(x.dtype) if _matrix(x, rank) else next(exact)
        for x in leaves
    ]
    return jax.tree.unflatten(structure, out), warm, worker.vary(kept)


def rescaled(
    learning_rate: Callable[[Any], Any] | None,
    step: jax.Array,
    kept: PyTree,
    *,
    remembered: bool,
) -> PyTree:
    """Converts residuals from units of the last step's learning rate to those of this step's.

    With `remembered`, residuals only become smaller. While a learning rate decays to 0 they would otherwise
    grow without bound, and a momentum would carry them to the larger learning rates after a warm restart.
    """
    if learning_rate is None:
        return kept
    before = jnp.asarray(learning_rate(jnp.maximum(step - 1, 0)))
    now = jnp.asarray(learning_rate(step))
    ratio = jnp.where(now > 0, before / jnp.where(now > 0, now, 1), 1)
    if remembered:
        ratio = jnp.minimum(ratio, 1)
    return jax.tree.map(lambda e: e * ratio.astype(e.dtype), kept)
