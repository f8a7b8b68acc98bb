"""Recipes for the optimizer of a worker."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from recipe_checks import cross_entropy, digit_stream, flat, run, scaled

import jaxdist as jd
from jaxdist.models import MLP

pytestmark = pytest.mark.medium

STEPS = 30


def problem():
    """Parameters, a loss, and batches of eight workers with different digits."""
    stream, model = digit_stream(), MLP(features=(32, 10))
    params = model.init(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))

    def loss_fn(params, batch, key):
        return cross_entropy(model.apply(params, scaled(batch["image"])), batch["label"]), {}

    return params, loss_fn, [stream.batch(t) for t in range(STEPS)]


@pytest.mark.slow
def test_the_recipe_for_schedule_clipping_and_weight_decay_works(standard_promotion):
    params, loss_fn, batches = problem()

    schedule = optax.warmup_cosine_decay_schedule(0.0, 0.01, warmup_steps=10, decay_steps=300)
    optimizer = optax.chain(
        optax.clip_by_global_norm(1.0), optax.adamw(schedule, weight_decay=0.01)
    )
    trainer = jd.execute(jd.all_reduce(optimizer), loss_fn, workers=8)

    _, losses = run(trainer, params, batches)
    assert losses[-1] < losses[0] / 2
    # The mean gradient is clipped: the same as one worker with the examples of all.
    whole = [jax.tree.map(lambda x: x.reshape(1, -1, *x.shape[2:]), batch) for batch in batches]
    _, expected = run(jd.execute(jd.all_reduce(optimizer), loss_fn, workers=1), params, whole)
    np.testing.assert_allclose(losses, expected, rtol=1e-3)


def test_fine_tuning_sends_and_changes_the_last_layer_only(standard_promotion):
    params, loss_fn, batches = problem()

    optimizer = optax.adam(0.01)
    frozen = ["params/Dense_0"]
    trainer = jd.execute(jd.all_reduce(optimizer), loss_fn, workers=8, frozen=frozen)
    state = trainer.init(params)

    losses = []
    for batch in batches:
        state, metrics = trainer.step(state, batch)
        losses.append(float(metrics["loss"]))
    assert losses[-1] < losses[0]
    before, tuned = params["params"], trainer.readout(state)["params"]
    np.testing.assert_array_equal(flat(tuned["Dense_0"]), flat(before["Dense_0"]))
    assert np.abs(flat(tuned["Dense_1"]) - flat(before["Dense_1"])).max() > 1e-2
    sent = jd.audit.inspect(trainer.lower(params, batches[0])).sent()
    assert sent < sum(x.nbytes for x in jax.tree.leaves(params)) / 2


@pytest.mark.slow
def test_the_ema_lags_behind_the_weights(standard_promotion):
    params, loss_fn, batches = problem()

    algorithm = jd.averaged(jd.all_reduce(optax.adam(0.01)), decay=0.9)
    trainer = jd.execute(algorithm, loss_fn, workers=8)

    state, _ = trainer.step(trainer.init(params), batches[0])
    now = jax.tree.map(lambda x: x[0], trainer.gradient_at(state))
    np.testing.assert_allclose(
        flat(trainer.readout(state)), 0.9 * flat(params) + 0.1 * flat(now), atol=1e-6
    )


@pytest.mark.slow
def test_sharded_muon_takes_the_steps_of_all_reduce(standard_promotion):
    params, loss_fn, batches = problem()

    def matrices(params):  # optax would take every leaf of two dimensions, and none of three
        kernel = optax.contrib.MuonDimensionNumbers(reduction_axis=-2, output_axis=-1)
        return jax.tree.map_with_path(
            lambda at, _: kernel if at[-1].key == "kernel" else None, params
        )

    optimizer = optax.contrib.muon(0.02, muon_weight_dimension_numbers=matrices)
    trainer = jd.execute(jd.sharded_all_reduce(optimizer, unit="leaf"), loss_fn, workers=8)

    _, expected = run(jd.execute(jd.all_reduce(optimizer), loss_fn, workers=8), params, batches)
    np.testing.assert_allclose(run(trainer, params, batches)[1], expected, rtol=1e-3)
