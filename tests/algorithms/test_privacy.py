"""Private federated averaging: what one client can change is bounded, and the noise is as large as stated."""

import runpy

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from runs import CONFIGS
from scipy.stats import norm as normal

import jaxdist as jd

WORKERS, STEPS, NORM = 4, 3, 0.5


def loss(params, target, key):
    return 0.5 * jnp.sum((params["x"] - target) ** 2) + params["b"] ** 2, {}


def after(rounds, targets, *, inner, outer=None, devices=1):
    """The parameters that the server returns after some rounds."""
    mesh = jax.sharding.Mesh(np.array(jax.devices())[:devices], ("worker",))
    algorithm = jd.federated(inner, outer, local_steps=STEPS)
    trainer = jd.execute(algorithm, loss, workers=WORKERS, mesh=mesh)
    state = trainer.init({"x": jnp.zeros(50), "b": jnp.ones(())})
    for _ in range(STEPS * rounds):
        state, _ = trainer.step(state, targets)
    readout = jax.device_get(trainer.readout(state))
    return np.append(readout["x"], readout["b"])


@pytest.mark.medium
def test_one_client_changes_the_mean_by_at_most_its_share_of_the_norm():
    targets = np.random.default_rng(0).normal(size=(WORKERS, 50)).astype(np.float32)
    other = targets.copy()
    other[2] *= -1000
    optimizer = optax.sgd(0.3, momentum=0.5)
    for inner, bounded in ((jd.privacy.clipped(optimizer, norm=NORM), True), (optimizer, False)):
        change = np.linalg.norm(after(1, targets, inner=inner) - after(1, other, inner=inner))
        assert (change <= 2 * NORM / WORKERS + 1e-6) == bounded


@pytest.mark.slow
def test_the_norm_bounds_each_round_and_not_the_run():
    targets = np.full((WORKERS, 50), 10, np.float32)  # all clients go the same way
    start = np.append(np.zeros(50), 1)
    inner = jd.privacy.clipped(optax.sgd(0.3), norm=NORM)
    moved = [np.linalg.norm(after(rounds, targets, inner=inner) - start) for rounds in (1, 4)]
    assert moved == pytest.approx([NORM, 4 * NORM], rel=0.01)


@pytest.mark.slow
def test_a_norm_that_is_not_reached_changes_nothing():
    targets = np.ones((WORKERS, 50), np.float32)
    plain = after(2, targets, inner=optax.sgd(0.1))
    wide = after(2, targets, inner=jd.privacy.clipped(optax.sgd(0.1), norm=100.0))
    np.testing.assert_allclose(wide, plain, atol=1e-6)


@pytest.mark.slow
@pytest.mark.essential
def test_the_noise_has_its_size_is_new_in_every_round_and_follows_no_layout(standard_promotion):
    still = optax.sgd(0.0)
    noise = jd.privacy.gaussian_noise(norm=NORM, multiplier=8.0, clients=WORKERS, seed=3)
    outer = optax.chain(noise, optax.sgd(1.0))
    targets = np.zeros((WORKERS, 50), np.float32)
    start = np.append(np.zeros(50), 1)
    first, second = (after(r, targets, inner=still, outer=outer) for r in (1, 2))
    draws = np.stack([first - start, second - first])
    assert np.abs(np.corrcoef(draws)[0, 1]) < 0.5
    assert draws.std() == pytest.approx(8 * NORM / WORKERS, rel=0.25)  # 3.5 standard deviations
    np.testing.assert_array_equal(after(2, targets, inner=still, outer=outer, devices=4), second)


def length(tree):
    leaves = [np.asarray(x, np.float64).ravel() for x in jax.tree.leaves(tree)]
    return np.linalg.norm(np.concatenate(leaves))


@pytest.mark.medium
def test_no_pseudo_gradient_is_rounded_beyond_the_norm_in_half_precision():
    """Next to 1, neighboring numbers of bfloat16 are 0.008 apart, and each entry may move by 0.004."""
    start = {"x": jnp.ones(1000, jnp.bfloat16), "b": jnp.linspace(-0.1, 1, 50).astype("bfloat16")}
    optimizer = jd.privacy.clipped(optax.sgd(0.5), norm=0.126)
    update, state, x = jax.jit(optimizer.update), optimizer.init(start), start
    draw = np.random.default_rng(0)
    for _ in range(3):
        grads = jax.tree.map(lambda x: jnp.asarray(draw.normal(size=x.shape), x.dtype), x)
        u, state = update(grads, state, x)
        x = optax.apply_updates(x, u)
        assert length(jax.tree.map(lambda x, z: np.subtract(x, z, dtype=float), x, start)) > 0.08
        assert length(jax.tree.map(lambda x, z: np.subtract(x, z, dtype=float), x, start)) <= 0.126


WRONG = [(aggregator, wrong) for aggregator in ("clipped", "plain") for wrong in (1e6, 1e30, "nan")]


@pytest.mark.medium
@pytest.mark.parametrize(("name", "wrong"), cases.sample(WRONG, [("clipped", "nan")]))
def test_the_influence_of_a_client_is_bounded_whatever_its_data(standard_promotion, name, wrong):
    """Two runs have the same noise, so they differ by what the client changes."""
    optimizer = optax.sgd(0.3)
    noise = jd.privacy.gaussian_noise(norm=NORM, multiplier=1.0, clients=WORKERS, seed=3)
    options = dict(
        inner=jd.privacy.clipped(optimizer, norm=NORM) if name == "clipped" else optimizer,
        outer=optax.chain(noise, optax.sgd(1.0)),
    )
    targets = np.random.default_rng(0).normal(size=(WORKERS, 50)).astype(np.float32)
    other = targets.copy()
    other[2] = float(wrong)
    change = np.linalg.norm(after(1, targets, **options) - after(1, other, **options))
    assert 0 < change <= 2 * NORM / WORKERS + 1e-6


OPTIMIZER = jd.privacy.clipped(optax.sgd(0.1), norm=1.0)


@pytest.mark.medium
@pytest.mark.parametrize(("clip_norm", "noise_norm"), [(10 * NORM, NORM), (NORM, 10 * NORM)])
def test_the_smaller_of_the_norms_of_clipping_and_noise_bounds_a_client(
    standard_promotion, clip_norm, noise_norm
):
    """Two runs have the same noise, and one client pulls far in opposite directions."""
    noise = jd.privacy.gaussian_noise(norm=noise_norm, multiplier=1.0, clients=WORKERS, seed=3)
    options = dict(
        inner=jd.privacy.clipped(optax.sgd(0.3), norm=clip_norm),
        outer=optax.chain(noise, optax.sgd(1.0)),
    )
    targets = np.zeros((WORKERS, 50), np.float32)
    targets[2] = 1000
    change = np.linalg.norm(after(1, targets, **options) - after(1, -targets, **options))
    assert change == pytest.approx(2 * NORM / WORKERS, rel=1e-3)


def noisy(clients):
    noise = jd.privacy.gaussian_noise(norm=1.0, multiplier=1.0, clients=clients, seed=0)
    return optax.chain(noise, optax.sgd(1.0))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: dict(correction=jd.scaffold()), "write correction=jd.fedprox"),
        (lambda: dict(client_weights=[1.0, 2.0, 1.0, 1.0]), "client_weights .* leave it out"),
        (lambda: dict(outer=noisy(16)), "a round has 4.*write clients=4"),
        (lambda: dict(outer=noisy(4), clients_per_round=2), "a round has 2.*write clients=2"),
        (
            lambda: dict(inner=optax.MultiSteps(OPTIMIZER, 2), clients=8),
            "instead of optax.MultiSteps",
        ),
        (lambda: dict(outer=optax.chain(jd.fedadam(0.1), noisy(4))), "first transformation"),
        (lambda: dict(outer=optax.masked(noisy(4), True)), "first transformation"),
        (lambda: dict(outer=optax.chain(noisy(4), noisy(4))), "first transformation"),
        (lambda: dict(inner=noisy(4)), "first transformation"),
    ],
)
def test_options_that_give_a_private_client_more_influence_are_rejected(make, message):
    options = {"inner": OPTIMIZER, "outer": None, "local_steps": 2, **make()}
    with pytest.raises(jd.Refused, match=message):
        jd.execute(jd.federated(**options), loss, workers=WORKERS).init(jnp.zeros(3))


@pytest.mark.parametrize(
    "make",
    [
        lambda: jd.diloco(OPTIMIZER, optax.sgd(1.0), period=2),
        lambda: jd.streaming_diloco(optax.sgd(0.1), noisy(4), period=2, fragments=1),
    ],
)
def test_a_method_that_bounds_no_client_is_rejected(make):
    with pytest.raises(jd.Refused, match=r"write jd\.federated"):
        jd.execute(make(), loss, workers=WORKERS).init(jnp.zeros(3))


def test_private_clients_may_not_be_absent():
    algorithm = jd.federated(OPTIMIZER, local_steps=1)
    faulty = jd.faulty(algorithm, jd.faults.worker_loss(0.1, seed=0))
    trainer = jd.execute(faulty, loss, workers=WORKERS)
    with pytest.raises(jd.Refused, match="federated cannot continue without them: each remaining"):
        trainer.step(
            trainer.init({"x": jnp.zeros(50), "b": jnp.ones(())}),
            np.zeros((WORKERS, 50), np.float32),
        )


def test_numbers_that_are_not_positive_are_rejected():
    with pytest.raises(jd.Refused, match=r"norm=0: expected a number above zero; write norm=1.0"):
        jd.privacy.clipped(optax.sgd(0.1), norm=0)
    with pytest.raises(jd.Refused, match="multiplier=-1"):
        jd.privacy.gaussian_noise(norm=1.0, multiplier=-1, clients=3, seed=0)


@pytest.mark.medium
def test_the_epsilon_of_the_config_is_that_of_gaussian_noise():
    epsilon = runpy.run_path(str(CONFIGS / "medicine_private.py"))["epsilon"]
    spent = epsilon(noise_multiplier=4.0, rounds=10, delta=1e-3)
    mean = np.sqrt(10) / 4.0
    # Balle and Wang, ICML 2018, theorem 8.
    delta = normal.cdf(mean / 2 - spent / mean)
    delta -= np.exp(spent) * normal.cdf(-mean / 2 - spent / mean)
    assert delta == pytest.approx(1e-3, rel=0.01)


@pytest.mark.optimized
def test_a_large_update_with_one_nan_is_clipped_to_zero():
    """From 4,096 entries on, XLA on CPUs takes maxima with a library that skips NaN."""
    params, gradient = jnp.zeros(8192), jnp.ones(8192).at[3].set(jnp.nan)
    updates, _ = jax.jit(OPTIMIZER.update)(gradient, OPTIMIZER.init(params), params)
    np.testing.assert_array_equal(updates, 0)


def make_secret_algorithm():
    noise = jd.privacy.gaussian_noise(norm=1.0, multiplier=1.0, clients=2)
    return jd.federated(optax.sgd(0.0), optax.chain(noise, optax.sgd(1.0)), local_steps=1)


def test_without_a_seed_each_training_of_one_trainer_has_other_noise(standard_promotion):
    trainer = jd.execute(make_secret_algorithm(), lambda w, x: (w * x).sum(), workers=2)
    batch = np.ones((2, 4), np.float32)
    first, second = (
        trainer.readout(trainer.step(trainer.init(jnp.zeros(4)), batch)[0]) for _ in range(2)
    )
    assert np.isfinite(first).all()
    assert (first != second).all()

    blank = trainer.programs.start((), jnp.zeros(4))
    assert np.isnan(trainer.readout(trainer.step(blank, batch)[0])).all()


@pytest.mark.medium
def test_a_run_with_secret_noise_resumes(tmp_path, standard_promotion):
    stream = jd.data.Stream(np.ones(4, np.float32), [[0, 1], [2, 3]], batch_size=1, seed=0)
    task = jd.tasks.Task(lambda key: jnp.zeros(()), lambda w, x: (w * x).mean(), stream)
    for steps in (1, 2):
        experiment = jd.Experiment(
            algorithm=make_secret_algorithm(), task=task, steps=steps, workers=2
        )
        outcome = jd.train(experiment, tmp_path, verbose=False)
    assert outcome.step == 2
    assert np.isfinite(outcome.model)
