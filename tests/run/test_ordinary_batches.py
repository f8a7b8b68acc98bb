"""A run takes the batches that `trainer.step` takes, without a warning."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.medium

READINGS = {"x": np.float32([1, np.nan, 3, 8])}


def train(folder, loss_fn, stream, *, steps, evaluations=(), **options):
    task = jd.tasks.Task(lambda key: 0.0, loss_fn, stream, evaluations=dict(evaluations))
    algorithm = jd.all_reduce(optax.sgd(0.25))
    experiment = jd.Experiment(
        algorithm=algorithm, task=task, steps=steps, workers=2, writers=(), **options
    )
    return jd.train(experiment, folder, verbose=False)


@pytest.mark.parametrize("steps_per_call", [1, 2])
def test_a_run_on_buckets_of_lengths_resumes_and_equals_numpy(tmp_path, steps_per_call):
    rng = np.random.default_rng(0)
    batches = [rng.random((16 // length, length), np.float32) for length in (4, 8, 8, 8, 8, 4)]
    for steps in (4, 6):
        stream = jd.data.from_iterable(lambda epoch: batches, workers=2)
        outcome = train(
            tmp_path,
            lambda w, x: jnp.mean((w - x) ** 2),
            stream,
            steps=steps,
            steps_per_call=steps_per_call,
        )

    expected = 0.0
    for batch in batches:
        expected = (expected + batch.mean(dtype=np.float64)) / 2
    assert outcome.model == pytest.approx(expected, rel=1e-6)


def make_readings():
    return jd.data.Stream(READINGS, [[2, 3], [0, 1]], batch_size=2, seed=0)


def test_a_loss_and_an_evaluation_may_mask_missing_values(tmp_path):
    def compute_errors(w, batch):
        return {"error": jnp.where(jnp.isnan(batch["x"]), 0, (w - jnp.nan_to_num(batch["x"])) ** 2)}

    test = jd.tasks.evaluation.mean(compute_errors, {"x": np.float32([np.nan, 3.5])})
    outcome = train(
        tmp_path,
        lambda w, batch: compute_errors(w, batch)["error"].mean(),
        make_readings(),
        steps=1,
        evaluations={"test": test},
    )
    assert outcome.model == 1.5
    assert outcome.history["test/error"].item() == 2


def test_a_missing_value_that_reaches_the_gradient_is_named(tmp_path):
    with pytest.raises(
        FloatingPointError, match=r"step 1: worker 1 .* where batch\['x'\] holds nan .*nan_to_num"
    ):
        train(tmp_path, lambda w, batch: jnp.nanmean(w * batch["x"]), make_readings(), steps=2)
