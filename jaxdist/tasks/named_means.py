"""Evaluations that average over examples, for all workers together and for each worker by name."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.tasks.base import Direction, Evaluation, Pooling
from jaxdist.tasks.evaluation import batched
from jaxdist.type_aliases import Params


def named_means(
    function: Callable[[Params, Any], Mapping[str, jax.Array]],
    examples: Mapping[str, np.ndarray],
    names: Sequence[str],
    *,
    metrics: Callable[[Mapping[str, float]], Mapping[str, float]],
    better: Mapping[str, Direction],
    batch_size: int = 4096,
) -> Evaluation:
    """Metrics that are computed from means over the examples of all workers, and of each worker.

    Args:
      function: `function(params, batch)` -> a dict of arrays with one number per example.
      examples: arrays `[workers, examples, ...]`, or `[examples, ...]` without `names`. `weight` is 0 for
        padding, and `worker` the number of the worker of each example.
      names: the names of all workers; empty if they share the examples.
      metrics: `metrics(means)` -> the metrics. The first one is recorded for each worker, too.
      better: see `Evaluation`.
      batch_size: examples of a worker per batch.

    Example:
      >>> test = {"x": np.float32([[1, 2], [3, 9]]), "weight": np.float32([[1, 1], [1, 0]])}
      >>> test["worker"] = np.int32([[0, 0], [1, 1]])
      >>> made = named_means(lambda params, batch: {"x": batch["x"]}, test, ["north", "south"],
      ...     metrics=lambda means: {"mean": means["x"]}, better={})
      >>> rows = jax.tree.map(np.ravel, *made.batches())
      >>> made.compute(jax.device_get(made.measure(None, rows, None)))
      {'mean': 2.0, 'mean_north': 1.5, 'mean_south': 3.0}
    """
    workers = max(1, len(names))

    def measure(params: Params, batch: Any, key: jax.Array) -> Any:
        def by_worker(values: jax.Array) -> jax.Array:
            counting = jnp.where(batch["weight"] == 0, 0, values.astype(jnp.float32))
            return jnp.zeros(workers).at[batch["worker"]].add(counting)

        sums = {name: by_worker(x) for name, x in function(params, batch).items()}
        return {"sums": sums, "count": by_worker(jnp.ones(batch["weight"].shape))}

    def compute(merged: Any) -> dict[str, float]:
        def of(which: Any) -> dict[str, float]:
            count = float(merged["count"][which].sum()) or np.nan
            return dict(
                metrics({k: float(x[which].sum()) / count for k, x in merged["sums"].items()})
            )

        whole = of(slice(None))
        first = next(iter(whole))
        present = [w for w in range(len(names)) if merged["count"][w] > 0]
        return whole | {f"{first}_{names[w]}": of(w)[first] for w in present}

    def summarize(merged: Any) -> tuple[int, dict[str, Any]]:
        count = int(merged["count"].sum())  # The sums of single workers stay at the site.
        return count, jax.tree.map(np.sum, merged)

    def of_sites(total: Any) -> Mapping[str, float]:
        return metrics({name: x / total["count"] for name, x in total["sums"].items()})

    return Evaluation(
        batches=batched(dict(examples), batch_size, axis=int(bool(names))),
        measure=measure,
        compute=compute,
        per_worker=bool(names),
        better=better,
        pooling=Pooling(summarize, of_sites),
    )
