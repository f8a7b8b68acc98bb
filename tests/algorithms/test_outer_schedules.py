"""An outer step reads a schedule at the right step."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from trajectories import mesh_of, problem, trajectory

import jaxdist as jd

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("x64", "standard_promotion")]
WORKERS = 4


def falling_rate(step):
    return 0.1 / (np.float64(1) + step)


def test_slow_momentum_takes_the_rate_of_the_last_step_of_a_round():
    data = problem(WORKERS)
    options = dict(period=3, learning_rate=falling_rate, slow_learning_rate=0.8, slow_momentum=0.6)
    algorithm = jd.slow_momentum(optax.sgd(0.1, momentum=0.5), **options)
    readouts = trajectory(algorithm, data, devices=1, steps=9)[1]
    reference = references.REFERENCES["slow_momentum"](
        data, 9, np.ones(data.dimension), inner=references.momentum(0.1, 0.5), **options
    )
    np.testing.assert_allclose(readouts, reference.readout, rtol=0, atol=1e-10)


def test_the_error_feedback_of_diloco_counts_outer_steps():
    """With constant gradients, three local steps are one step of three times the length."""
    slopes = np.random.default_rng(0).normal(size=(WORKERS, 10))
    compressor = jd.compress.error_feedback(jd.compress.top_k(0.2), learning_rate=falling_rate)

    def train_four_rounds(period):
        inner = optax.sgd(1 / period)
        diloco = jd.diloco(inner, optax.sgd(falling_rate), period=period, compressor=compressor)
        trainer = jd.execute(
            diloco, lambda x, slope, key: (slope @ x, {}), workers=WORKERS, mesh=mesh_of(1)
        )
        state, _ = trainer.steps(trainer.init(jnp.zeros(10)), np.stack([slopes] * 4 * period))
        return trainer.readout(state)

    np.testing.assert_allclose(train_four_rounds(3), train_four_rounds(1), rtol=0, atol=1e-10)
