"""A learning rate that vanishes and begins anew leaves nothing behind that the restart enlarges."""

import cases
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from trajectories import mesh_of, problem, trajectory

import jaxdist as jd

C, W, RATE = jd.compress, 4, 0.02
TARGETS = np.random.default_rng(0).normal(size=(W, 5, 4)).astype(np.float32)
# The method, given its schedule, and the largest distance from the minimizer after the restart.
METHODS = {
    "one_bit_adam": (lambda rate: jd.one_bit_adam(rate, warmup_steps=50), 0.2),
    "momentum": (lambda rate: _feedback(optax.sgd(rate, momentum=0.9), rate), 0.15),
    "no memory": (lambda rate: _feedback(optax.sgd(rate), rate), 0.05),
    "diloco": (lambda rate: _diloco(rate), 0.05),
}


def _feedback(optimizer, rate):
    return jd.all_reduce(optimizer, compressor=C.error_feedback(C.top_k(0.2), learning_rate=rate))


def _diloco(rate):
    compressor = C.error_feedback(C.top_k(0.2), learning_rate=rate)
    outer = optax.sgd(lambda t: rate(t) / RATE, momentum=0.5)
    return jd.diloco(optax.sgd(RATE), outer, period=1, compressor=compressor)


def loss(params, target, key):
    return 0.5 * jnp.sum((params - target) ** 2), {}


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.sample(METHODS, ["one_bit_adam"]))
def test_no_residual_grows_until_the_learning_rate_returns(standard_promotion, name):
    make, bound = METHODS[name]
    cycle, back = 400, 20
    cosine = optax.cosine_decay_schedule(RATE, cycle - 1)  # 0 at the last step of a cycle
    trainer = jd.execute(make(lambda t: cosine(t % cycle)), loss, workers=W, mesh=mesh_of(1))
    state, away = trainer.init(jnp.zeros((5, 4))), []
    for _ in range(0, cycle + back, back):
        state, _ = trainer.steps(state, np.broadcast_to(TARGETS, (back, *TARGETS.shape)))
        away.append(np.abs(trainer.readout(state) - TARGETS.mean(0)).max())
    assert max(away[-2:]) < bound


@pytest.mark.essential
@pytest.mark.slow
def test_the_residuals_of_one_bit_adam_shrink_where_the_learning_rate_rises(
    x64, standard_promotion
):
    data, steps = problem(W), 24

    def rate(t):
        return 0.05 / (1 + t % 8)  # falls, and returns at every eighth step

    options = dict(warmup_steps=4, b1=0.8, b2=0.9, eps=1e-8)
    reference = references.compressed.one_bit_adam(
        data, steps, np.ones(5), learning_rate=rate, **options
    )
    algorithm = jd.one_bit_adam(rate, **options)
    readouts = trajectory(algorithm, data, devices=1, steps=steps)[1]
    np.testing.assert_allclose(readouts, reference.readout, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_one_bit_adam_ends_where_adam_does_after_two_cosines(standard_promotion):
    cosines = optax.join_schedules([optax.cosine_decay_schedule(0.1, 1000)] * 2, [1000])
    trainer = jd.execute(
        jd.one_bit_adam(cosines, warmup_steps=200), loss, workers=W, mesh=mesh_of(1)
    )
    batches = np.broadcast_to(TARGETS, (2000, *TARGETS.shape))
    state, _ = trainer.steps(trainer.init(jnp.zeros((5, 4))), batches)
    np.testing.assert_allclose(trainer.readout(state), TARGETS.mean(0), atol=0.01)
