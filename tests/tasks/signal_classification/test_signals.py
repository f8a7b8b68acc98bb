"""The task of signals trains each of its models, and reaches the published accuracy."""

import jax
import numpy as np
import optax
import pytest
from trajectories import mesh_of

import jaxdist as jd


@pytest.mark.slow
@pytest.mark.parametrize("model", ["linear", "mlp", "cnn", "gru"])
def test_every_model_takes_a_step_on_several_devices(model, standard_promotion):
    task = jd.tasks.signals(4, model=model, split="by_label")
    algorithm = jd.gossip(optax.adam(0.01), jd.topology.ring(4))
    trainer = jd.execute(algorithm, task.loss_fn, workers=4, mesh=mesh_of(2))
    state = trainer.init(task.init(jax.random.key(0)))
    state, first = trainer.step(state, task.stream.batch(0))
    state, second = trainer.step(state, task.stream.batch(0))
    assert float(second["loss"]) < float(first["loss"])


def test_an_unknown_model_is_rejected_with_the_known_ones():
    with pytest.raises(jd.Refused, match=r"model='lstm'.*linear, mlp, cnn, gru"):
        jd.tasks.signals(4, model="lstm")


@pytest.mark.slow
def test_logistic_regression_reaches_its_published_accuracy_within_a_point(standard_promotion):
    task = jd.tasks.signals(8, model="linear")
    algorithm = jd.all_reduce(optax.adam(0.01))
    trainer = jd.execute(algorithm, task.loss_fn, workers=8, mesh=mesh_of(1))
    state = trainer.init(task.init(jax.random.key(0)))
    for step in range(6000):
        state, _ = trainer.step(state, task.stream.batch(step))
    test = task.evaluations["test"]
    (examples,) = test.batches()
    sums = jax.jit(test.measure)(trainer.readout(state), examples, None)
    accuracy = test.compute(jax.device_get(sums))["accuracy"]
    # The table in the README of the data set's authors, github.com/greydanus/mnist1d.
    np.testing.assert_allclose(accuracy, 0.32, atol=0.01)
