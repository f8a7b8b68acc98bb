"""A loss that ends far above its start is a divergence, and other losses that rise are none."""

import math

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.metrics.loss_growth import LossGrowth

HEALTHY = {
    "negative, rising": np.linspace(-500, -1, 100),
    "negative, falling": np.linspace(0.1, -1e6, 100),
    "from zero": np.linspace(0, 1, 100) ** 4 * 500,
    "a first batch without targets": [0, *[5e4] * 99],
    "late spikes": [*[2] * 95, *[1e9] * 5],
    "recovered": [*[2] * 5, *[1e9] * 50, *[1] * 45],
}


class Jump:
    """A stream whose values jump after ten steps."""

    workers = 1

    def batch(self, step):
        return np.full((1, 2), 1 if step < 10 else 1e4, np.float32)


@pytest.mark.parametrize("name", HEALTHY)
def test_other_losses_are_no_divergence(name):
    growth = LossGrowth(1000, {})
    for loss in HEALTHY[name]:
        growth.add(loss)
    growth.check_end(100)


@pytest.mark.medium
def test_a_resumed_run_remembers_its_start_unless_its_loss_is_meant_to_grow(tmp_path):
    def train(**fields):
        task = jd.tasks.Task(
            init=lambda key: jnp.full((), 0.01),
            loss_fn=lambda weight, batch, key: (weight**2 + batch.mean(), {}),
            stream=Jump(),
            **fields,
        )
        algorithm = jd.all_reduce(optax.sgd(0.1))
        experiment = jd.Experiment(
            algorithm=algorithm, task=task, steps=30, workers=1, save_every=28
        )
        return jd.train(experiment, tmp_path, verbose=False)

    for _ in range(2):
        with pytest.raises(FloatingPointError, match=r"began at 1 and ends at 1e\+04"):
            train()
    assert train(max_loss_growth=math.inf).finished
