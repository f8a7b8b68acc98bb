"""The recorded learning rate is the one that has moved the model, also on a parameter server."""

from functools import partial

import numpy as np
import optax
import pytest
from cases import sample

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

STEPS, WORKERS = 12, 4
CLOCK = jd.clock.constant(WORKERS)
SCHEDULE = optax.linear_schedule(1.0, 0.0, STEPS)
# No sum of four of these gradients equals their total, unless it has each of them once.
SLOPES = np.float32([1, 5, 25, 125])


def falling(counts, length=STEPS):
    return np.maximum(1 - np.asarray(counts) / length, 0)


def loss_fn(x, batch):
    return -x.sum() * batch.mean()


def train(folder, algorithm, schedule=None, **others):
    stream = jd.data.Stream(SLOPES, [[0], [1], [2], [3]], batch_size=1, seed=0)
    task = jd.tasks.Task(init=lambda key: np.zeros(4, np.float32), loss_fn=loss_fn, stream=stream)
    schedules = {"learning_rate": schedule} if schedule else {}
    experiment = jd.Experiment(
        algorithm=algorithm,
        task=task,
        steps=STEPS,
        workers=WORKERS,
        writers=[],
        schedules=schedules | others,
    )
    return jd.train(experiment, folder, verbose=False)


@pytest.mark.parametrize(
    "make",
    [
        jd.downpour,
        pytest.param(partial(jd.downpour, server="sharded"), marks=pytest.mark.medium),
        pytest.param(jd.hogwild, marks=pytest.mark.slow),
        pytest.param(partial(jd.stale_synchronous, bound=1), marks=pytest.mark.slow),
        pytest.param(partial(jd.delay_compensated, strength=0.0), marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize(
    "sgd", [optax.sgd, optax.inject_hyperparams(optax.sgd)], ids=["plain", "injected"]
)
def test_all_pushes_of_a_step_get_its_rate(make, sgd):
    algorithm = make(sgd(SCHEDULE), clock=CLOCK)
    trainer = jd.execute(algorithm, loss_fn, workers=WORKERS)
    state, _ = trainer.steps(trainer.init(np.zeros(4, np.float32)), np.tile(SLOPES, (STEPS, 1)))
    np.testing.assert_allclose(
        trainer.readout(state), SLOPES.sum() * falling(range(STEPS)).sum(), 1e-6
    )


@pytest.mark.slow
@pytest.mark.essential
def test_the_schedule_of_a_server_lasts_for_the_whole_run(tmp_path):
    history = train(tmp_path, jd.downpour(optax.sgd(SCHEDULE), clock=CLOCK), SCHEDULE).history
    np.testing.assert_allclose(history["learning_rate"], falling(range(STEPS)), atol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize(
    "make",
    sample([jd.all_reduce, jd.sharded_all_reduce, partial(jd.sharded_all_reduce, unit="leaf")]),
)
def test_the_rate_of_an_accumulating_optimizer_advances_with_its_updates(tmp_path, make):
    outcome = train(tmp_path, make(optax.MultiSteps(optax.sgd(SCHEDULE), 3)), SCHEDULE)
    expected = falling(np.arange(STEPS) // 3)
    np.testing.assert_allclose(outcome.history["learning_rate"], expected, atol=1e-6)


@pytest.mark.medium
def test_an_inner_and_an_outer_rate_together_explain_the_model(tmp_path):
    outer = optax.linear_schedule(1.0, 0.0, STEPS // 3)
    diloco = jd.diloco(optax.sgd(SCHEDULE), optax.sgd(outer), period=3)
    outcome = train(tmp_path, diloco, SCHEDULE, outer_learning_rate=outer)
    rates = outcome.history["learning_rate"] * outcome.history["outer_learning_rate"]
    np.testing.assert_allclose(outcome.model, SLOPES.mean() * rates.sum(), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.essential
def test_an_optimizer_that_evaluates_its_schedule_itself_records_its_own_count(tmp_path):
    optimizer = optax.MultiSteps(optax.contrib.prodigy(SCHEDULE), 3)
    history = train(tmp_path, jd.all_reduce(optimizer), SCHEDULE).history
    np.testing.assert_allclose(history["learning_rate"], falling(np.arange(STEPS) // 3), atol=1e-6)
