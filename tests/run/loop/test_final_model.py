"""The final model of a run that ends within a round has every step, wherever it is read."""

import dataclasses

import numpy as np
import optax
import pytest
from support.second_runs import HELD_OUT, make_experiment, squared_error

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
SGD = optax.sgd(0.1)


def compute_error(w):
    return np.mean((HELD_OUT @ np.asarray(w) - HELD_OUT[:, 0]) ** 2)


@pytest.mark.slow
@pytest.mark.essential
def test_the_final_model_has_every_step_and_each_checkpoint_is_the_model_that_was_evaluated(
    tmp_path,
):
    experiment = make_experiment(algorithm=jd.diloco(SGD, SGD, period=10))
    task = experiment.task._replace(samples=lambda w, key: {"error": f"{compute_error(w):.4f}"})
    outcome = jd.train(dataclasses.replace(experiment, task=task), tmp_path, verbose=False)

    initial = jd.load_model(tmp_path, step=4).params
    trainer = jd.execute(jd.local_sgd(SGD, period=10), squared_error, workers=2)
    state, _ = trainer.steps(trainer.init(initial), task.stream.batches(0, 8))
    expected = trainer.readout(state)
    np.testing.assert_allclose(outcome.params, expected, rtol=1e-5)
    np.testing.assert_allclose(jd.load_model(tmp_path).params, expected, rtol=1e-5)

    errors = outcome.history["test/error"].dropna()
    np.testing.assert_allclose(errors, [compute_error(initial), compute_error(expected)], rtol=1e-5)
    (sample,) = (tmp_path / "samples").iterdir()
    assert sample.read_text().strip() == f"{compute_error(expected):.4f}"


@pytest.mark.medium
def test_a_private_run_cannot_end_within_a_round(tmp_path):
    inner = jd.privacy.clipped(SGD, norm=1.0)
    outer = optax.chain(jd.privacy.gaussian_noise(norm=1.0, multiplier=1.0, clients=2, seed=0), SGD)
    experiment = make_experiment(algorithm=jd.federated(inner, outer, local_steps=3))
    with pytest.raises(jd.Refused, match="write steps=6 or steps=9"):
        jd.train(experiment, tmp_path, verbose=False)
    assert not (tmp_path / "experiment.json").exists()
