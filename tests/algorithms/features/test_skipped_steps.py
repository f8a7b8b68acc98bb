"""The batch of a step that is skipped leaves no trace in any state or metric."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from trajectories import mesh_of

import jaxdist as jd

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
W, BAD = 4, 5
X = np.random.default_rng(0).normal(size=(W, 8, 8)).astype(np.float32)
SGD, RING, TOP = optax.sgd(0.1, momentum=0.5), jd.topology.ring(W), jd.compress.top_k(0.25)
START = {"w": np.zeros((8, 8), np.float32), "b": np.zeros((8, 8), np.float32), "mean": 0.0}
FEEDBACK = jd.compress.error_feedback(TOP)
# If all workers skip together, the training equals one without that step.
TOGETHER = {
    "plain": jd.all_reduce,
    "zero": jd.sharded_all_reduce,
    "error feedback": lambda x: jd.all_reduce(x, compressor=FEEDBACK),
    "ef21": lambda x: jd.all_reduce(x, compressor=jd.compress.ef21(TOP)),
    "power_sgd": lambda x: jd.all_reduce(x, reducer=jd.compress.power_sgd(1)),
    "demo": lambda x: jd.demo(x, chunk=4, keep=2),
    "noise_scale": jd.noise_scale,
    "adascale": jd.adascale,
}
OTHERS = {
    "random_k": lambda x: jd.all_reduce(
        x, compressor=jd.compress.error_feedback(jd.compress.random_k(0.1))
    ),
    "gossip": lambda x: jd.averaged(jd.gossip(x, RING), decay=0.5),
    "gradient_tracking": lambda x: jd.gradient_tracking(x, RING),
    "exact_diffusion": lambda x: jd.exact_diffusion(x, RING),
    "diloco": lambda x: jd.diloco(x, SGD, period=2, compressor=FEEDBACK),
    "scaffold": lambda x: jd.federated(x, local_steps=6, correction=jd.scaffold()),
    "downpour": lambda x: jd.downpour(x, clock=jd.clock.constant(W)),
    "sign_majority": jd.sign_majority,  # The sign of a tie follows the step number, which advances.
}


def loss(model, x, key):
    return jnp.sum((model["w"] + model["b"] - x) ** 2) / 2, {"mean": (model["mean"] + x.mean()) / 2}


def trained(trainer, bad):
    """Each worker's model and the metrics after 8 steps; one number is `bad`, or with None its step lacks."""
    state = trainer.init(START)
    for step in range(8 - (bad is None)):
        x = X.copy()
        if step == BAD and bad is not None:
            x[0, 3, 4] = bad
        state, metrics = trainer.step(state, x)
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(state))
    return trainer.evaluated_at(state), metrics


def trainer_of(algorithm, **options):
    return jd.execute(algorithm, loss, workers=W, mesh=mesh_of(2), mutable="mean", **options)


@pytest.mark.parametrize("name", one_in(2, [*TOGETHER, *OTHERS]))
def test_neither_a_nan_nor_a_spike_leaves_a_trace(name):
    optimizer = optax.apply_if_finite(jd.skip_spikes(SGD, window=8, deviations=30.0), 3)
    trainer = trainer_of((TOGETHER | OTHERS)[name](optimizer))
    results = [trained(trainer, bad) for bad in [1e6, np.nan] + [None] * (name in TOGETHER)]
    skipped = [metrics.pop("skipped_steps") for _, metrics in results]
    assert skipped[0] > 0 == skipped[1]
    for other in results[1:]:
        jax.tree.map(np.testing.assert_array_equal, results[0], other)


@pytest.mark.parametrize(
    ("make", "options"),
    [(jd.diloco, {}), (jd.streaming_diloco, {"fragments": 1, "delay": 0, "blend": 0.0})],
)
def test_an_outer_optimizer_skips_a_nan_under_error_feedback(make, options):
    outer = optax.apply_if_finite(optax.sgd(1.0), 3)
    trainer = trainer_of(make(optax.sgd(0.1), outer, period=1, compressor=FEEDBACK, **options))
    jax.tree.map(np.testing.assert_array_equal, trained(trainer, np.nan), trained(trainer, None))


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 1, 2])
def test_a_spike_that_streaming_diloco_skips_stays_out_of_the_residual(delay):
    outer = jd.skip_spikes(optax.sgd(0.5), window=4, deviations=100.0)
    trainer = trainer_of(
        jd.streaming_diloco(
            optax.sgd(0.1), outer, period=3, fragments=1, delay=delay, compressor=FEEDBACK
        )
    )
    state, residuals = trainer.init(START), []
    for step in range(21):
        state, metrics = trainer.step(state, X * (1e6 if step == 15 else 1))
        residuals.append(np.array(jax.tree.leaves(state.local.algorithm.residual)))
    assert metrics["skipped_steps"] == 1
    np.testing.assert_array_equal(residuals[17], residuals[14])
    assert (residuals[20] != residuals[17]).any()


@pytest.mark.slow
def test_whole_leaf_zero_of_one_array_keeps_a_skipped_step_out_of_all_statistics():
    optimizer = optax.apply_if_finite(jd.skip_spikes(SGD, window=8, deviations=30.0), 3)
    trainer = trainer_of(jd.sharded_all_reduce(optimizer, unit="leaf"), frozen="b")
    expected, _ = trained(trainer, None)
    for bad in 1e6, np.nan:
        jax.tree.map(np.testing.assert_array_equal, trained(trainer, bad)[0], expected)


@pytest.mark.slow
def test_a_waiting_worker_changes_neither_metrics_nor_its_best_loss():
    optimizer = optax.chain(
        optax.inject_hyperparams(optax.sgd)(0.125), optax.contrib.reduce_on_plateau()
    )
    trainer = trainer_of(
        jd.federated(optimizer, local_steps=2, clients_per_round=2), learning_rate=True
    )
    state, metrics = trainer.step(trainer.init(START), X)
    assert metrics["learning_rate"] == 0.125
    assert np.isinf(state.local.algorithm.inner[1].best_value).sum() == 2


@pytest.mark.parametrize("name", ["plain", "error feedback"])
def test_personal_parameters_skip_with_the_others_and_the_step_counts_once(name):
    optimizer = optax.apply_if_finite(jd.skip_spikes(SGD, window=8, deviations=30.0), 3)
    trainer = trainer_of(TOGETHER[name](optimizer), personal="b")
    expected, _ = trained(trainer, None)
    for bad, spikes in (1e6, 1), (np.nan, 0):
        models, metrics = trained(trainer, bad)
        jax.tree.map(np.testing.assert_array_equal, models, expected)
        assert metrics["skipped_steps"] == spikes


def test_a_loss_scale_falls_in_a_skipped_step_and_one_network_does_not_skip_for_another():
    def losses(model, x, key):
        value = model["a"] * x.sum() * jnp.inf + model["b"]
        scale = jnp.where(jnp.isfinite(value), model["scale"], model["scale"] / 2)
        return value, {"scale": scale, "count": model["count"] + 1}

    guard = optax.apply_if_finite(optax.sgd(1.0), 9)
    each = optax.partition({"a": guard, "b": guard}, lambda params: {name: name for name in params})
    for optimizer, taken in (guard, 0), (each, 1):
        trainer = jd.execute(
            jd.all_reduce(optimizer), losses, workers=W, mutable=["scale", "count"]
        )
        state, _ = trainer.step(trainer.init({"a": 1.0, "b": 0.0, "scale": 8.0, "count": 0.0}), X)
        assert trainer.readout(state) == {"a": 1, "b": -taken, "scale": 4, "count": taken}
