"""Rejects a loss or an optimizer that DP-SGD would silently turn into another one."""

from collections.abc import Collection
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.algorithms.base import Algorithm, depends_on_last_argument, updates
from jaxdist.data.record_stream import RecordStream
from jaxdist.dp_sgd import sampling
from jaxdist.errors import Refused
from jaxdist.execution.checks.allowed import refuse_unless_allowed
from jaxdist.execution.loss.model_calls import loss_arguments, wrap_loss
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.global_arrays import whole_array
from jaxdist.run.sites.model_probe import fill_zeros
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys

PAIRS = 32
TOLERANCE = 1e-3


def check_optimizer(algorithm: Algorithm, shapes: Params) -> None:
    """Rejects an optimizer that needs the loss, which has no noise."""
    inner = algorithm.inner
    if inner is None:
        return

    def update(params: Params, loss: jax.Array) -> PyTree:
        return updates(inner, params, inner.init(params), params, value=loss)

    try:
        if not depends_on_last_argument(update, shapes, np.float32(0)):
            return
    except Refused as error:
        if error.__cause__ is None:
            raise
    raise Refused(
        "differential privacy cannot be combined with an optimizer that reads the loss or computes "
        "gradients of its own, such as a line search, SAM, skip_spikes or reduce_on_plateau; write for "
        "example optax.adam(0.01)"
    )


def check_examples_are_separate(trainer: Trainer, state: Any, records: RecordStream) -> None:
    """Rejects a loss in which the examples of a batch affect each other, because it gets one at a time.

    If the loss is a sum or a weighted mean over examples, then its mean on the batches (a, b) and (b, a) lies
    between its values on (a, a) and (b, b), also with dropout.
    """
    rows = sampling.list_shards(records.order)[0]
    generator = np.random.default_rng(0)
    indices = generator.choice(rows, 2 * PAIRS, replace=len(rows) < 2 * PAIRS)
    examples = records.read(indices, generator)

    a, b = np.arange(2 * PAIRS).reshape(2, PAIRS)
    pairs = np.concatenate([np.stack(x, 1) for x in ((a, a), (b, b), (a, b), (b, a))])
    loss = wrap_loss(trainer.loss_fn, trainer.spec.axes)

    def compute_loss(params: Params, batch: PyTree, key: jax.Array) -> jax.Array:
        weights, inputs = loss_arguments(params, batch)
        weights = weights._replace(trained=jax.tree.map(fill_zeros, weights.trained))
        arguments = trainer.spec.loss.cast(weights, inputs._replace(step=jnp.int32(0)))
        return loss(*arguments, key)[0]

    def compute_all_losses(params: Params, batches: PyTree) -> jax.Array:
        singles = jax.tree.map(lambda x: x[: 2 * PAIRS, :1], batches)
        single_keys = jax.random.split(keys.key(0), 2 * PAIRS)
        single_losses = lax.map(lambda x: compute_loss(params, *x), (singles, single_keys))
        pair_losses = lax.map(partial(compute_loss, params, key=keys.key(0)), batches)
        return jnp.concatenate([pair_losses, single_losses])

    compute_in_mesh = wrap_in_mesh(compute_all_losses, trainer.mesh, trainer.spec.axes)
    program = jax.jit(
        lambda state, batches: compute_in_mesh(trainer.programs.readout(state), batches)
    )
    losses = whole_array(program(state, jax.tree.map(lambda x: x[pairs], examples)))
    _check_losses(losses, allow=trainer.spec.execution.allow)


def _check_losses(losses: np.ndarray, *, allow: Collection[str]) -> None:
    by_batch = losses.astype(np.float64).reshape(6, PAIRS)
    (aa, bb, ab, ba), singles = by_batch[:4], by_batch[4:]
    if not np.isfinite(singles).any():
        raise Refused(
            "the loss is not finite for single examples, whose gradients differential privacy needs; if it "
            "divides by the deviation of a batch, use LayerNorm or GroupNorm"
        )

    with np.errstate(invalid="ignore"):
        rounding = max(TOLERANCE, 2 * float(jnp.finfo(losses.dtype).eps)) * (abs(aa) + abs(bb))
        interaction = abs(ab + ba - aa - bb) - rounding
        spread = abs(aa - bb)

    # A Cox loss, or one on a normalized batch, is the same for all single records.
    single_range = np.ma.masked_invalid(singles).ptp()
    pair_range = np.ma.masked_invalid([aa, bb, ab, ba]).ptp()
    needs_others = pair_range > single_range / TOLERANCE + np.nanmax(rounding, initial=0)
    if needs_others or np.mean(interaction > spread) > 0.5:
        raise Refused(
            "differential privacy cannot be combined with a loss in which the examples of a batch affect "
            "each other, as with batch statistics, mixup, a contrastive loss or a Cox loss; write a mean "
            "over examples, and use LayerNorm or GroupNorm"
        )

    if (interaction > 0).any():
        refuse_unless_allowed(
            "split_batch",
            "the loss of a batch is not the mean of those of its records, which differential privacy trains: "
            "mixup and batch statistics would see one record, and the weight of a record would cancel; write "
            "a loss for each record and take their mean, with a constant in place of a sum of their weights",
            allow,
        )
