"""PowerSGD: approximates the mean of the workers' matrices by a product of two thin matrices.

Vogels, Karimireddy, Jaggi, PowerSGD: Practical Low-Rank Gradient Compression, NeurIPS 2019.
arXiv:1905.13727
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.communication.reduction.base import Reducer, Residual, mean, mean_bytes, wide_shape
from jaxdist.compress.feedback import PowerSGD
from jaxdist.type_aliases import PyTree, Schedule
from jaxdist.utils import keys
from jaxdist.worker.flat import to_parts, unflatten
from jaxdist.worker.layout import warn_if_replicated
from jaxdist.worker.shapes import size_bytes
from jaxdist.worker.stacks import plan_stacks


def low_rank(settings: PowerSGD) -> Reducer:
    """The reducer of `jd.compress.power_sgd`: two reductions, the second of which depends on the first.

    Its shared state is the mean factor Q of every matrix, the warm start of the next step. Its local state is
    the approximation error of this worker's matrices.
    """

    def init(tree: PyTree) -> Residual:
        large, _ = _split_by_size(tree, settings.rank)
        matrices = [
            jax.ShapeDtypeStruct(_matrix_shape(x, settings.rank), wide_shape(x).dtype)
            for x in large
        ]
        key = keys.key(0)

        def draw_factor(like: Any, key: jax.Array) -> jax.Array:
            return jax.random.normal(key, (like.shape[1], settings.rank), like.dtype)

        stacks = plan_stacks(matrices)
        matrix_keys = stacks.map_positions(lambda i: jax.random.fold_in(key, i))
        warm_start = stacks.unstack(stacks.map(draw_factor, matrix_keys))
        return Residual(warm_start, worker.vary([jnp.zeros(x.shape, x.dtype) for x in matrices]))

    def reduce_mean(
        tree: PyTree,
        residual: Residual,
        *,
        key: jax.Array,
        step: jax.Array,
        remembered: bool = False,
    ) -> tuple[PyTree, Residual]:
        def exact_step(args: tuple[PyTree, PyTree, PyTree]) -> tuple[PyTree, PyTree, PyTree]:
            tree, warm_start, errors = args
            return mean(tree), warm_start, errors

        def compressed_step(args: tuple[PyTree, PyTree, PyTree]) -> tuple[PyTree, PyTree, PyTree]:
            tree, warm_start, errors = args
            errors = rescale_residuals(settings.learning_rate, step, errors, remembered=remembered)
            return _power_iteration(tree, warm_start, errors, rank=settings.rank)

        args = worker.vary(tree), residual.shared, worker.vary(residual.local)
        if settings.start:
            means, warm_start, errors = lax.cond(
                step < settings.start, exact_step, compressed_step, args
            )
        else:
            means, warm_start, errors = compressed_step(args)
        return means, Residual(warm_start, errors)

    def bytes_per_step(tree: PyTree, step: int) -> int:
        if step < settings.start:
            return mean_bytes(tree)
        large, small = _split_by_size(tree, settings.rank)
        total = mean_bytes(small)
        for x in large:
            rows, columns = _matrix_shape(x, settings.rank)
            total += settings.rank * (rows + columns) * wide_shape(x).dtype.itemsize
        return total

    return Reducer(init, reduce_mean, bytes_per_step)


def _matrix_shape(x: Any, rank: int) -> tuple[int, ...]:
    """The rows and columns of a leaf as a matrix; empty if the factors would not be smaller."""
    if x.ndim < 2:
        return ()
    n = x.shape[0]
    m = x.size // max(n, 1)
    return (n, m) if rank * (n + m) < n * m else ()


def _split_by_size(tree: PyTree, rank: int) -> tuple[list[Any], list[Any]]:
    """The leaves whose factors are smaller than the leaf, and the others."""
    leaves = jax.tree.leaves(tree)
    large = [x for x in leaves if _matrix_shape(x, rank)]
    small = [x for x in leaves if not _matrix_shape(x, rank)]
    return large, small


def _power_iteration(
    tree: PyTree, warm_start: list[jax.Array], errors: list[jax.Array], *, rank: int
) -> tuple[PyTree, list[jax.Array], list[jax.Array]]:
    """The mean as products P Q^T, the next warm start Q, and the new residuals of this worker."""
    dot = partial(jnp.dot, precision="highest")
    large, small = _split_by_size(tree, rank)

    # M_i = g_i + e_i
    Ms = []
    for x, error in zip(large, errors, strict=True):
        matrix = x if x.ndim == 2 else to_parts(x, len(x))
        Ms.append(matrix.astype(error.dtype) + error)

    stacks = plan_stacks(Ms)
    Ms = stacks.stack(Ms)

    # P = orthogonalize(1/W sum_i M_i Q). The small leaves are averaged in the same all-reduce.
    own_Ps = stacks.map(lambda _, M, Q: dot(M, Q), Ms, stacks.stack(warm_start))
    Ps, small_means = mean((own_Ps, small))
    warn_if_replicated(
        f"power_sgd({rank}), whose QR decomposition takes the whole factor of the tallest matrix,",
        max(map(size_bytes, Ps), default=0),
        "write a smaller rank, or compress with jd.compress.chunked_top_k(64, chunk=4096)",
    )
    Ps = stacks.map(lambda _, P: jnp.linalg.qr(P)[0], Ps)

    # Q = 1/W sum_i M_i^T P
    own_Qs = stacks.map(lambda _, M, P: dot(M.T, P), Ms, Ps)
    Qs = mean(own_Qs)
    approximations = iter(stacks.unstack(stacks.map(lambda _, P, Q: dot(P, Q.T), Ps, Qs)))

    # The residual is computed with this worker's own Q, not with the mean Q. Otherwise the difference
    # between its gradients and the mean would accumulate in the residual without bound.
    errors = stacks.unstack(stacks.map(lambda _, M, P, Q: M - dot(P, Q.T), Ms, Ps, own_Qs))

    exact_means = iter(small_means)

    def take_mean(x: jax.Array) -> jax.Array:
        if _matrix_shape(x, rank):
            return unflatten(next(approximations), x.shape).astype(x.dtype)
        return next(exact_means)

    return jax.tree.map(take_mean, tree), stacks.unstack(Qs), worker.vary(errors)


def rescale_residuals(
    learning_rate: Schedule | None,
    step: jax.Array,
    errors: PyTree,
    *,
    remembered: bool,
) -> PyTree:
    """Converts residuals from units of the last step's learning rate to those of this step's.

    With `remembered`, residuals only become smaller. While a learning rate decays to 0 they would otherwise
    grow without bound, and a momentum would carry them to the larger learning rates after a warm restart.
    """
    if learning_rate is None:
        return errors
    previous_lr = jnp.asarray(learning_rate(jnp.maximum(step - 1, 0)))
    lr = jnp.asarray(learning_rate(step))
    ratio = jnp.where(lr > 0, previous_lr / jnp.where(lr > 0, lr, 1), 1)
    if remembered:
        ratio = jnp.minimum(ratio, 1)
    return jax.tree.map(lambda e: e * ratio.astype(e.dtype), errors)
