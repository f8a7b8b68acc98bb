"""The reducer for a value of `jd.compress`: exact, compressed, with error feedback, or of low rank."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.communication.reduction.base import Reducer, Residual, mean, mean_bytes, wide_shape
from jaxdist.communication.reduction.compressed_all_reduce import (
    average,
    average_bytes,
    second_residual,
)
from jaxdist.communication.reduction.low_rank import low_rank, rescale_residuals
from jaxdist.communication.reduction.robust_sharded import Robust, robust_reducer
from jaxdist.compress.base import Compressor, check_compressor
from jaxdist.compress.feedback import Feedback, PowerSGD
from jaxdist.errors import Refused
from jaxdist.simulation import faults
from jaxdist.type_aliases import PyTree


class FeedbackResidual(NamedTuple):
    """The compression errors that a worker keeps.

    Attributes:
      first: the error of its own payload, like the averaged pytree; for `ef21` its estimate.
      second: the error of the second compression, that of the mean, for this worker's part of every leaf,
        `[part]` each. Empty if the mean is not compressed.
    """

    first: PyTree
    second: PyTree


def choose_reducer(
    name: str, compressor: Compressor | Feedback | None, settings: PowerSGD | Robust | None
) -> Reducer:
    """The reducer of an algorithm, from its arguments `compressor` and `reducer`."""
    if isinstance(compressor, Robust):
        raise Refused(
            f"jd.{name} was given compressor={compressor!r}, which is a reducer; "
            f"write reducer=jd.robust.{compressor!r}"
        )
    is_reducer = isinstance(settings, PowerSGD | Robust)
    if settings is not None and (compressor is not None or not is_reducer):
        raise Refused(
            f"jd.{name} was given compressor={compressor!r} and reducer={settings!r}; write either "
            "compressor=jd.compress.top_k(0.01) or the like, or reducer=jd.compress.power_sgd(4), or "
            "reducer=jd.robust.median()"
        )
    if isinstance(settings, Robust):
        return robust_reducer(settings)
    return reducer(settings or compressor)


def reducer(settings: Compressor | Feedback | PowerSGD | None) -> Reducer:
    """The reducer of a value of `jd.compress`; None: the exact mean."""
    if settings is None:
        return Reducer(
            init=lambda tree: Residual((), ()),
            mean=lambda tree, residual, **_: (mean(tree), residual),
            bytes=lambda tree, step: mean_bytes(tree),
        )
    if isinstance(settings, Compressor):
        return _make_compressed_reducer(settings)
    if isinstance(settings, Feedback):
        return _make_feedback_reducer(settings)
    if isinstance(settings, PowerSGD):
        return low_rank(settings)
    raise Refused(
        f"{settings!r} is neither a compressor nor a reducer; write for example jd.compress.top_k(0.01), "
        "jd.compress.error_feedback(jd.compress.sign()) or reducer=jd.compress.power_sgd(4)"
    )


def _make_compressed_reducer(compressor: Compressor) -> Reducer:
    check_compressor("the algorithm", compressor)

    def reduce_mean(
        tree: PyTree, residual: Residual, *, key: jax.Array, **_: object
    ) -> tuple[PyTree, Residual]:
        return average(tree, compressor, key=key).mean, residual

    return Reducer(
        init=lambda tree: Residual((), ()),
        mean=reduce_mean,
        bytes=lambda tree, step: average_bytes(tree, compressor),
        gathers=compressor.route == "gather",
    )


def _make_feedback_reducer(settings: Feedback) -> Reducer:
    compressor = settings.compressor

    def init(tree: PyTree) -> Residual:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, wide_shape(x).dtype), tree)
        second = second_residual(tree, compressor)
        estimate = zeros if settings.rule == "ef21" else ()
        return Residual(estimate, worker.vary(FeedbackResidual(zeros, second)))

    def reduce_mean(
        tree: PyTree,
        residual: Residual,
        *,
        key: jax.Array,
        step: jax.Array,
        remembered: bool = False,
    ) -> tuple[PyTree, Residual]:
        estimate, (first, second) = residual
        if settings.rule == "ef21":
            faults.refuse_away(
                "the shared mean includes the estimates of workers that have dropped out",
                "write jd.compress.error_feedback instead of jd.compress.ef21",
            )
            target = jax.tree.map(lambda x, h: x.astype(h.dtype) - h, tree, first)
            averaged = average(target, compressor, key=key, residual=second)
            first = jax.tree.map(jnp.add, first, averaged.decoded)
            # The error of the second compression is added to the shared estimate later, through `residual`.
            estimate = jax.tree.map(jnp.add, estimate, averaged.mean)
            result = estimate
        else:
            first, second = rescale_residuals(
                settings.learning_rate, step, (first, second), remembered=remembered
            )
            if settings.decay != 1:
                first, second = optax.tree.scale(settings.decay, (first, second))
            target = jax.tree.map(lambda x, e: x.astype(e.dtype) + e, tree, first)
            averaged = average(target, compressor, key=key, residual=second)
            first = jax.tree.map(jnp.subtract, target, averaged.decoded)
            result = averaged.mean

        result = jax.tree.map(lambda m, x: m.astype(x.dtype), result, tree)
        return result, Residual(estimate, worker.vary(FeedbackResidual(first, averaged.residual)))

    def bytes_per_step(tree: PyTree, step: int) -> int:
        return average_bytes(jax.tree.map(wide_shape, tree), compressor)

    return Reducer(init, reduce_mean, bytes_per_step, compressor.route == "gather")
