"""A run compiles no program that compares its workers if they all hold the readout."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.evaluation import evaluate
from jaxdist.storage.metric_records import read_metrics

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(
    ("algorithm", "workers", "compares"),
    [
        (jd.all_reduce(optax.sgd(0.1)), 1, False),
        (jd.all_reduce(optax.sgd(0.1)), 2, False),
        (jd.averaged(jd.all_reduce(optax.sgd(0.1)), decay=0.5), 2, False),
        (jd.diloco(optax.sgd(0.1), optax.sgd(0.5), period=4), 1, True),
    ],
)
def test_only_workers_with_models_of_their_own_are_compared(
    algorithm, workers, compares, tmp_path, monkeypatch
):
    calls = []
    programs = evaluate._OF_POINTS

    def distance(*arguments):
        calls.append(None)
        return programs.distance(*arguments)

    monkeypatch.setattr(evaluate, "_OF_POINTS", programs._replace(distance=distance))
    x = np.ones((8, 2), np.float32)
    test = jd.tasks.evaluation.mean(lambda w, x: {"error": (x @ w) ** 2}, 2 * x, better="lower")
    stream = jd.data.Stream(x, jd.data.split.iid(8, workers, seed=0), batch_size=2, seed=0)
    task = jd.tasks.Task(
        lambda key: jnp.ones(2), lambda w, x: jnp.mean((x @ w) ** 2), stream, {"test": test}
    )
    experiment = jd.Experiment(
        algorithm=algorithm, task=task, steps=4, workers=workers, evaluate_every=2, writers=()
    )
    jd.train(experiment, tmp_path, verbose=False)

    record = read_metrics(tmp_path)[1]
    assert bool(calls) == compares
    assert (record["consensus_distance"] > 0) == compares
    assert (record["test/worst_error"] != record["test/error"]) == compares
