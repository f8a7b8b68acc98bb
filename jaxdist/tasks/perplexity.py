"""The perplexity of a language model on held-out windows, during training and before it."""

from collections.abc import Callable
from functools import cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.split_model import split
from jaxdist.execution.model_calls import on_split_model
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation


def perplexity(
    losses: Callable[[Any, Any], jax.Array],
    windows: Any,
    *,
    batch_size: int,
    before: Callable[[], Any] | None = None,
) -> Evaluation:
    """The perplexity over windows of equal length.

    Args:
      losses: `losses(params, batch)` -> the mean cross entropy of each window in nats, [windows].
      windows: arrays [windows, ...].
      batch_size: windows per batch.
      before: `before()` -> parameters whose perplexity is `perplexity_before`, computed at the first
        evaluation.

    Example:
      >>> two = perplexity(lambda params, batch: batch, np.log(np.float32([2, 8])), batch_size=2)
      >>> sums = two.measure(None, *two.batches(), None)
      >>> round(two.compute(jax.device_get(sums))["perplexity"], 4)
      4.0
    """

    def measure(params: Any, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        of_each = losses(params, batch)
        return {"loss": of_each.sum(), "windows": jnp.int32(len(of_each))}

    def compute(sums: Any) -> dict[str, float]:
        return {"perplexity": float(np.exp(sums["loss"] / sums["windows"])), **of_start()}

    @cache
    def of_start() -> dict[str, float]:
        if before is None:
            return {}
        function, params = evaluated(measure, before())
        # Arrays that are sharded over several hosts must stay where they are.
        start = jax.tree.map(lambda x: x if isinstance(x, jax.Array) else jax.device_put(x), params)
        measured = jax.jit(function)
        parts = [jax.device_get(measured(start, batch, None)) for batch in batches()]
        loss, count = (sum(float(part[name]) for part in parts) for name in ("loss", "windows"))
        return {"perplexity_before": float(np.exp(loss / count))}

    batches = evaluation.batched(windows, batch_size)
    return Evaluation(batches, measure, compute, better={"perplexity": "lower"})


def evaluated(function: Callable[..., Any], model: Any) -> tuple[Callable[..., Any], Any]:
    """Converts a function of a model of any library into a function of its arrays, and returns both.

    The function gets a copy of the model in evaluation mode, as in a run.
    """
    return on_split_model(function), split(model)
