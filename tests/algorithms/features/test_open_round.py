"""Within a round, the readout is the aggregate of the workers' models; after one, the global model."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

SGD = optax.sgd(0.25)
OUTER = optax.sgd(0.5)
TARGETS = np.float32([[1], [2], [4], [40]])
# After two steps from zero, each worker is here.
POINTS = 0.75 * TARGETS[:, 0]


def loss_fn(model, target, key):
    return sum(jnp.sum((x - target) ** 2) for x in model.values()), {}


def train(algorithm, steps, **options):
    trainer = jd.execute(algorithm, loss_fn, workers=4, **options)
    state = trainer.init({"a": jnp.zeros(1), "b": jnp.zeros(1)})
    for _ in range(steps):
        state, _ = trainer.step(state, TARGETS)
    return trainer, state


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.medium
@pytest.mark.parametrize(
    "algorithm",
    [
        jd.diloco(SGD, OUTER, period=4),
        jd.streaming_diloco(SGD, OUTER, period=4, fragments=2, delay=1),
        jd.elastic_averaging(SGD, period=4, attraction=0.1),
        slow(jd.federated(SGD, OUTER, local_steps=4)),
        slow(jd.block_momentum(SGD, period=4, nesterov=True)),
        slow(jd.slow_momentum(SGD, period=4, learning_rate=0.25)),
    ],
    ids=lambda algorithm: algorithm.name,
)
def test_the_readout_is_the_mean_within_a_round_and_the_global_model_after_it(algorithm):
    trainer, state = train(algorithm, 0)
    for step in range(1, 9):
        before = trainer.programs.readout(state)
        state, _ = trainer.step(state, TARGETS)
        global_model = trainer.programs.readout(state)
        has_moved = any((global_model[name] != x).any() for name, x in before.items())
        assert has_moved == (step % algorithm.features.readout_period == 0)

        points = trainer.gradient_at(state)
        for name, x in trainer.readout(state).items():
            if step % 4 or algorithm.name == "streaming_diloco":
                np.testing.assert_allclose(x, points[name].mean(0), rtol=1e-6)
            else:
                np.testing.assert_array_equal(x, global_model[name])


@pytest.mark.medium
def test_the_model_of_a_run_with_fragments_has_every_step(tmp_path, standard_promotion):
    stream = jd.data.Stream(np.ones((4, 1), np.float32), [range(4)], batch_size=1, seed=0)
    task = jd.tasks.Task(lambda key: [jnp.zeros(())] * 2, lambda w, x: -sum(w) * x.mean(), stream)
    algorithm = jd.streaming_diloco(SGD, optax.sgd(1.0), period=4, fragments=2)
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=4, workers=1)
    assert jd.train(experiment, tmp_path, verbose=False).model == [1, 1]
    assert jax.tree.leaves(jd.load_model(tmp_path).params) == [1, 1]


DILOCO = jd.diloco(SGD, OUTER, period=4)
SAMPLED = POINTS[jd.cohort(4, 4, 0, clients_per_round=3).delivers(0)]
AGGREGATES = {
    "weights": (
        jd.federated(SGD, local_steps=4, client_weights=[4, 3, 2, 1]),
        np.average(POINTS, weights=[4, 3, 2, 1]),
    ),
    "median": (jd.diloco(SGD, OUTER, period=4, reducer=jd.robust.trimmed_mean(1)), 2.25),
    "ema": (jd.averaged(DILOCO, decay=0.75), 0.25 * POINTS.mean()),
    "lost worker": (jd.faulty(DILOCO, jd.faults.workers_lost([3], start=1)), POINTS[:3].mean()),
    "sample": (jd.federated(SGD, local_steps=4, clients_per_round=3), SAMPLED.mean()),
    "median of a sample": (
        jd.federated(SGD, local_steps=4, clients_per_round=3, reducer=jd.robust.median()),
        np.median(SAMPLED),
    ),
    "clip": (jd.federated(SGD, local_steps=4, clip=2**0.5), np.minimum(POINTS, 1).mean()),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", [*[*AGGREGATES][:4], *map(slow, [*AGGREGATES][4:])])
def test_the_aggregate_within_a_round_respects(name, standard_promotion):
    algorithm, expected = AGGREGATES[name]
    trainer, state = train(algorithm, 2)
    np.testing.assert_allclose(trainer.readout(state)["a"], [expected], rtol=1e-6)


@pytest.mark.medium
def test_the_clients_of_a_pool_are_evaluated_with_the_steps_of_the_round():
    trainer, state = train(jd.federated(SGD, local_steps=4, clients=8), 2, personal=["b"])
    models = trainer.evaluated_at(state)
    np.testing.assert_allclose(models["a"], np.full((4, 1), POINTS.mean()), rtol=1e-6)
    np.testing.assert_allclose(models["b"][:, 0], POINTS, rtol=1e-6)
    scores = trainer.evaluate(state, lambda model, batch: model["a"][0], np.zeros(1, np.float32))
    np.testing.assert_allclose([scores.readout, *scores.workers], POINTS.mean(), rtol=1e-6)


@pytest.mark.medium
def test_private_clients_show_nothing_before_the_noise_of_their_round(standard_promotion):
    inner = jd.privacy.clipped(SGD, norm=1.0)
    outer = optax.chain(jd.privacy.gaussian_noise(norm=1.0, multiplier=1.0, clients=4, seed=0), SGD)
    trainer, state = train(jd.federated(inner, outer, local_steps=4), 2)
    assert np.all(trainer.gradient_at(state)["a"] != 0)
    assert jax.tree.leaves(trainer.readout(state)) == [0, 0]
