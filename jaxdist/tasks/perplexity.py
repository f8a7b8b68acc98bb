"""The perplexity of a language model on held-out windows, during training and before it."""

from collections.abc import Callable
from functools import cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.adapter.split_model import split
from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.one_model import find_trainer_mesh, wrap_in_mesh
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation, WithBaseline
from jaxdist.worker.layout import count_example_devices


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
        # Unless the devices of a worker get equally many windows, each of them computes all.
        count = len(jax.tree.leaves(batch)[0])
        if missing := -count % count_example_devices(jax.sharding.get_abstract_mesh().shape):
            batch = jax.tree.map(lambda x: jnp.concatenate([x, x[:1].repeat(missing, 0)]), batch)
        of_each = losses(params, batch)[:count]
        return {"loss": of_each.sum(), "windows": jnp.int32(len(of_each))}

    def compute(sums: Any) -> dict[str, float]:
        return {"perplexity": float(np.exp(sums["loss"] / sums["windows"]))}

    @cache
    def of_start() -> dict[str, float]:
        assert before is not None
        function, params = evaluated(measure, before())
        # Arrays that are sharded over several hosts must stay where they are.
        start = jax.tree.map(lambda x: x if isinstance(x, jax.Array) else jax.device_put(x), params)
        measured = jax.jit(function)
        parts = [jax.device_get(measured(start, batch, None)) for batch in batches()]
        return compute({name: sum(float(part[name]) for part in parts) for name in parts[0]})

    batches = evaluation.batched(windows, batch_size)
    both = compute if before is None else WithBaseline(compute, before, of_start)
    return Evaluation(batches, measure, both, better={"perplexity": "lower"})


def on_mesh_of(params: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Jits a function with `wrap_in_mesh` if these parameters come from a trainer, and plainly otherwise."""
    if (mesh := find_trainer_mesh(params)) is None:
        return jax.jit(function)
    mapped, replicated = wrap_in_mesh(function, mesh), NamedSharding(mesh, PartitionSpec())
    return jax.jit(mapped, out_shardings=replicated)


def evaluated(function: Callable[..., Any], model: Any) -> tuple[Callable[..., Any], Any]:
    """Converts a function of a model of any library into a function of its arrays, and returns both.

    The function gets a copy of the model in evaluation mode, as in a run.
    """
    return on_split_model(function), split(model)
