"""Generation of images: an exact diffusion model, the average that draws, and the distance."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stand_ins import prepared_sets

import jaxdist as jd
from jaxdist.tasks.image_generation import frechet
from jaxdist.tasks.image_generation.generative_models import NUMBERS, PENALTY, diffusion, gan

MEAN, SPREAD = 0.2, 0.1


def exact(params, x, time):
    """The mean of image - noise at x = (1 - time) noise + time image, for normally distributed images."""
    time = time[:, None, None, None]
    variance = (1 - time) ** 2 + (time * SPREAD) ** 2
    return MEAN + (time * SPREAD**2 - (1 - time)) / variance * (x - time * MEAN)


@pytest.mark.medium
def test_a_diffusion_model_that_is_exact_draws_the_distribution_and_has_the_least_loss():
    made = diffusion(SimpleNamespace(init=None, apply=exact), (4, 4, 1))
    noise = jax.random.normal(jax.random.key(0), (50, 4, 4, 1))
    # To 1 % of the noise: that is how exact 20 steps are.
    np.testing.assert_allclose(made.generate({}, noise), MEAN + SPREAD * noise, atol=0.01)
    images = MEAN + SPREAD * jax.random.normal(jax.random.key(1), (20_000, 4, 4, 1))
    time = 1 / (1 + np.exp(-np.random.default_rng(0).normal(size=100_000)))
    least = (SPREAD**2 / ((1 - time) ** 2 + (time * SPREAD) ** 2)).mean()
    assert float(made.loss({}, images, jax.random.key(2))[0]) == pytest.approx(least, rel=0.02)


@pytest.mark.medium
def test_each_network_of_a_gan_follows_its_own_loss(x64):
    def draw(variables, noise):
        return (noise[:, :4] * variables["params"][None]).reshape(-1, 2, 2, 1)

    def judge(variables, images):
        return images.reshape(-1, 4) @ variables["params"]

    made = gan(
        SimpleNamespace(init=None, apply=draw), SimpleNamespace(init=None, apply=judge), (2, 2, 1)
    )
    draws = np.random.default_rng(0)
    scale, slope, real = draws.normal(size=4), draws.normal(size=4), draws.normal(size=(5, 4))
    params, key = {"generator": scale, "critic": slope}, jax.random.key(1)
    loss, grads = jax.value_and_grad(lambda x: made.loss(x, real.reshape(5, 2, 2, 1), key)[0])(
        params
    )
    noise = np.asarray(jax.random.normal(key, (5, NUMBERS)))[:, :4]
    apart = real - noise * scale
    # The critic wants real images above drawn ones, and the generator the opposite.
    of_critic = np.log1p(np.exp(-apart @ slope)).mean() + PENALTY * slope @ slope
    of_generator = np.log1p(np.exp(apart @ slope)).mean()
    assert loss == pytest.approx(of_critic + of_generator)
    is_real = 1 / (1 + np.exp(-apart @ slope))
    expected = -((1 - is_real)[:, None] * apart).mean(0) + 2 * PENALTY * slope
    np.testing.assert_allclose(grads["critic"], expected)
    np.testing.assert_allclose(
        grads["generator"], -(is_real[:, None] * noise * slope).mean(0), rtol=1e-6
    )


@pytest.mark.medium
def test_images_are_drawn_by_the_average_over_the_steps_that_forgets_the_first():
    def scaled(variables, x, time):
        return x * variables["params"]["scale"]

    def init(key, x, time):
        return {"params": {"scale": jax.random.normal(key)}}

    network = SimpleNamespace(init=init, apply=scaled)
    task = jd.tasks.generation(2, network=network, batch_size=4, averaging=0.5)
    algorithm = jd.gossip(optax.sgd(0.1), jd.topology.ring(2))
    trainer = jd.execute(algorithm, task.loss_fn, workers=2, mutable=task.mutable)
    state = trainer.init(task.init(jax.random.key(0)))
    expected = jax.device_get(trainer.readout(state)["averaged"])
    for step in range(12):
        trained = jax.device_get(trainer.readout(state)["trained"])
        kept = min(0.5, (1 + step) / (10 + step))
        expected = jax.tree.map(
            lambda x, y, kept=kept: kept * x + (1 - kept) * y, expected, trained
        )
        state, _ = trainer.step(state, task.stream.batch(step))
    params = trainer.readout(state)
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-7),
        params["averaged"],
        expected,
    )
    noise = np.zeros((1, 8, 8, 1), np.float32)
    without = {"averaged": params["averaged"], "trained": None}
    np.testing.assert_array_equal(task.predict(params, noise), task.predict(without, noise))


def test_the_distance_is_that_of_two_normal_distributions():
    draw = np.random.default_rng(0)
    rows = draw.normal(size=(2, 300, 5)) @ draw.normal(size=(5, 5)) + draw.normal(size=(2, 1, 5))
    rows = rows.astype(np.float32)
    first, second = map(frechet.moments, rows)
    np.testing.assert_allclose(first[0], rows[0].mean(0), rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(first[1], np.cov(rows[0].T, bias=True), rtol=1e-4, atol=1e-4)
    # The trace of the root of a product, by the eigenvalues of a matrix that is not symmetric.
    root = np.sqrt(np.linalg.eigvals(first[1] @ second[1]).astype(complex)).real.sum()
    apart = ((first[0] - second[0]) ** 2).sum()
    expected = apart + np.trace(first[1]) + np.trace(second[1]) - 2 * root
    assert frechet.distance(first, second) == pytest.approx(expected, rel=1e-5)


@pytest.mark.medium
def test_the_distance_of_images_does_not_depend_on_their_contrast():
    draws = jax.random.normal(jax.random.key(0), (2, 500, 8, 8, 1))

    def distance(contrast):
        real, drawn = 0.7 + contrast * draws
        task = frechet.frechet_distance(lambda *_: drawn, lambda: [real], lambda batch: batch)
        return task.compute(jax.device_get(task.measure(None, real, None)))["frechet_distance"]

    assert distance(1e-3) == pytest.approx(distance(1e-2), rel=0.05)


@pytest.mark.medium
def test_real_digits_are_near_each_other_and_noise_is_far():
    digits = jd.data.digits.load()
    noise = jax.random.normal(jax.random.key(0), (360, 8, 8, 1))

    def distance(drawn):
        task = frechet.frechet_distance(
            lambda params, key, number: drawn[:number],
            lambda: [digits.test_images],
            lambda batch: batch.astype(jnp.float32) / 8 - 1,
        )
        (batch,) = task.batches()
        return task.compute(jax.device_get(task.measure(None, batch, None)))["frechet_distance"]

    real = digits.train_images.astype(np.float32) / 8 - 1
    real = np.random.default_rng(0).permutation(real)  # neighbors have the same writer
    blurred = (real + real[::-1]) / 2
    assert distance(real) < 0.03 < 0.1 < distance(blurred) < distance(noise)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["folder", "name", "gan"])
def test_images_and_data_sets_are_drawn_too(source, tmp_path, standard_promotion):
    if source != "name":
        prepared_sets.write_pictures(tmp_path / "pictures")
        given = {"folder": tmp_path / "pictures"}
    else:
        prepared_sets.write_celeb_a(tmp_path)
        given = {"name": "tfds:celeb_a", "data_dir": tmp_path}
    if source == "gan":
        given |= {"side": 16, "model": "gan"}
    else:
        given |= {"side": 8, "network": jd.models.DiT(8, 1, heads=1, width=8)}
    task = jd.tasks.generation(2, batch_size=2, **given)
    outcome = jd.train(
        jd.Experiment(
            algorithm=jd.all_reduce(optax.adam(1e-3)), task=task, steps=2, workers=2, seed=0
        ),
        tmp_path / "run",
    )
    assert outcome.last["test/frechet_distance"] > 0


def test_invalid_generation_settings_are_rejected(tmp_path):
    with pytest.raises(jd.Refused, match="pass only one of them"):
        jd.tasks.generation(2, folder=tmp_path, name="tfds:celeb_a")
    with pytest.raises(jd.Refused, match='expected "diffusion" or "gan"'):
        jd.tasks.generation(2, model="vae")
    with pytest.raises(jd.Refused, match="0 images: expected five or more"):
        jd.tasks.generation(2, folder=tmp_path)
