"""The sums of several sites give the metrics of all their examples together."""

import jax
import numpy as np
import pytest

import jaxdist as jd
from jaxdist.tasks.named_means import named_means
from jaxdist.tasks.pooling import pooling_of

DRAW = np.random.default_rng(0)
LABELS = np.int32(np.arange(600) > 350)  # The first site has only one class.
ROWS = {
    "x": np.float32(DRAW.normal(LABELS, 2)),
    "label": LABELS,
    "weight": np.float32(np.arange(600) % 3),
    "worker": np.zeros(600, np.int32),
}


def squares(params, batch):
    return {"square": batch["x"] ** 2}


def root(merged):
    return {"square": np.sqrt(merged["sums"]["square"] / merged["weight"])}


def test_pooled_sums_give_the_metrics_of_the_pooled_examples():
    def merged(evaluation):
        return jax.device_get(evaluation.measure(None, *evaluation.batches(), None))

    for make, examples in (
        (lambda rows: jd.tasks.evaluation.mean(squares, rows, weight="weight"), 200),
        (lambda rows: jd.tasks.evaluation.mean(squares, rows)._replace(pooling=None), 300),
        (lambda rows: jd.tasks.evaluation.mean(squares, rows)._replace(compute=root), 300),
        (
            lambda rows: jd.tasks.evaluation.binary(
                lambda _, batch: batch["x"], rows, mask="weight"
            ),
            200,
        ),
        (lambda rows: named_means(squares, rows, [], metrics=dict, better={}), 200),
    ):
        sites = [make({name: x[i : i + 300] for name, x in ROWS.items()}) for i in (0, 300)]
        pooling = pooling_of(sites[0], merged(sites[0]))
        (count, first), (_, second) = (pooling.summarize(merged(x)) for x in sites)
        pooled = pooling.compute({name: np.add(first[name], second[name]) for name in first})
        assert count == examples
        for name, value in make(ROWS).compute(merged(make(ROWS))).items():
            # Logits in one bin of the histogram are ties.
            assert pooled[name] == pytest.approx(
                value, abs={"auc": 2e-4, "ks": 6e-3}.get(name, 1e-5)
            )
