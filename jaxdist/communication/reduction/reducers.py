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
from jaxdist.communication.reduction.low_rank import low_rank, rescaled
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


def chosen(
    method: str, compressor: Compressor | Feedback | None, given: PowerSGD | Robust | None
) -> Reducer:
    """The reducer of an algorithm, from its arguments `compressor` and `reducer`."""
    if isinstance(compressor, Robust):
        raise Refused(
            f"jd.{method} was given compressor={compressor!r}, which is a reducer; "
            f"write reducer=jd.robust.{compressor!r}"
        )
    if given is not None and (compressor is not None or not isinstance(given, PowerSGD | Robust)):
        raise Refused(
            f"jd.{method} was given compressor={compressor!r} and reducer={given!r}; write either "
            "compressor=jd.compress.top_k(0.01) or the like, or reducer=jd.compress.power_sgd(4), or "
            "reducer=jd.robust.median()"
        )
    return robust_reducer(given) if isinstance(given, Robust) else reducer(given or compressor)


def reducer(settings: Compressor | Feedback | PowerSGD | None) -> Reducer:
    """The reducer of a value of `jd.compress`; None: the exact mean."""
    if settings is None:
        return Reducer(
            lambda tree: Residual((), ()),
            lambda tree, residual, **given: (mean(tree), residual),
            lambda tree, step: mean_bytes(tree),
        )
    if isinstance(settings, Compressor):
        check_compressor("the algorithm", settings)
        return Reducer(
            lambda tree: Residual((), ()),
            lambda tree, residual, *, key, **given: (
                average(tree, settings, key=key).mean,
                residual,
            ),
            lambda tree, step: average_bytes(tree, settings),
            settings.route == "gather",
        )
    if isinstance(settings, Feedback):
        return _with_feedback(settings)
    if isinstance(settings, PowerSGD):
        return low_rank(settings)
    raise Refused(
        f"{settings!r} is neither a compressor nor a reducer; write for example jd.compress.top_k(0.01), "
        "jd.compress.error_feedback(jd.compress.sign()) or reducer=jd.compress.power_sgd(4)"
    )


def _with_feedback(settings: Feedback) -> Reducer:
    compressor = settings.compressor

    def init(tree: PyTree) -> Residual:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, wide_shape(x).dtype), tree)
        second = second_residual(tree, compressor)
        known = zeros if settings.rule == "ef21" else ()
        return Residual(known, worker.vary(FeedbackResidual(zeros, second)))

    def reduced(
        tree: PyTree,
        residual: Residual,
        *,
        key: jax.Array,
        step: jax.Array,
        remembered: bool = False,
    ) -> tuple[PyTree, Residual]:
        known, (kept, second) = residual
        if settings.rule == "ef21":
            faults.refuse_away(
                "the shared mean includes the estimates of workers that have dropped out",
                "write jd.compress.error_feedback instead of jd.compress.ef21",
            )
            target = jax.tree.map(lambda x, h: x.astype(h.dtype) - h, tree, kept)
            new = average(target, compressor, key=key, residual=second)
            kept = jax.tree.map(jnp.add, kept, new.decoded)
            # The error of the second compression is added to the shared estimate later, through `residual`.
            known = jax.tree.map(jnp.add, known, new.mean)
            out = known
        else:
            kept, second = rescaled(
                settings.learning_rate, step, (kept, second), remembered=remembered
            )
            if settings.decay != 1:
                kept, second = optax.tree.scale(settings.decay, (kept, second))
            target = jax.tree.map(lambda x, e: x.astype(e.dtype) + e, tree, kept)
            new = average(target, compressor, key=key, residual=second)
            kept = jax.tree.map(jnp.subtract, target, new.decoded)
            out = new.mean
        out = jax.tree.map(lambda m, x: m.astype(x.dtype), out, tree)
        return out, Residual(known, worker.vary(FeedbackResidual(kept, new.residual)))

    def bytes_per_step(tree: PyTree, step: int) -> int:
        return average_bytes(jax.tree.map(wide_shape, tree), compressor)

    return Reducer(init, reduced, bytes_per_step, compressor.route == "gather")
