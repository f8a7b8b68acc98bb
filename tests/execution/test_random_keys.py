"""No two examples get the same random numbers by mistake, and fixed random numbers pass."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import jaxdist as jd
from jaxdist.execution.execute import build_trainer

X = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)
SGD = jd.all_reduce(optax.sgd(1.0))


def check(loss_fn, model, **options):
    trainer = jd.execute(SGD, loss_fn, **options)
    batch = X.reshape(2, 4, 4) if "workers" in options else X
    trainer.check(trainer.abstract_state(model), batch)


def drop(x, key):
    return nn.Dropout(0.5, deterministic=False).apply({}, x, rngs={"dropout": key})


WITHOUT_KEY = {
    "dropout": lambda w, x: drop(w * x, jax.random.key(0)).mean(),
    "beside the key": lambda w, x, key: drop(drop(w * x, key), jax.random.PRNGKey(0)).mean(),
    "in a loop": lambda w, x: jax.lax.map(
        lambda row: drop(*row), (w * x, jax.random.split(jax.random.key(0), len(x)))
    ).mean(),
}


@pytest.mark.parametrize("name", WITHOUT_KEY)
def test_numbers_for_the_examples_from_a_constant_key_are_rejected(name):
    with pytest.raises(jd.Refused, match=r"without its key.* allow='fixed_key'"):
        check(WITHOUT_KEY[name], 1.0)
    check(WITHOUT_KEY[name], 1.0, allow="fixed_key")


@pytest.mark.parametrize("options", [{}, {"accumulate": 2}, {"worker_axis": "data"}])
def test_a_fixed_random_projection_trains_as_in_plain_jax(options):
    def loss_fn(w, x):
        projection = jax.random.normal(jax.random.key(0), (4, 8))
        return jnp.mean((jnp.sin(x @ projection) @ w - 1) ** 2)

    w = jnp.zeros(8)
    trainer = jd.execute(SGD, loss_fn, **options)
    state, _ = trainer.step(trainer.init(w), X)
    np.testing.assert_allclose(trainer.readout(state), -jax.grad(loss_fn)(w, X), atol=1e-6)


def test_numbers_from_the_step_alone_are_rejected_under_privacy():
    def loss_fn(w, x, step):
        return drop(w * x, jax.random.fold_in(jax.random.key(0), step)).mean()

    trainer = build_trainer(SGD, loss_fn, workers=1, execution=jd.Execution(), clipping=(1.0, 8))
    with pytest.raises(jd.Refused, match="the same for all records"):
        trainer.check(trainer.abstract_state(1.0), X[None])


class Features(nnx.Module):
    def __init__(self, key):
        self.w = nnx.Param(jnp.ones(()))
        self.key = key


def project(model, x):
    return (model.w[...] * x @ jax.random.normal(model.key, (4, 4))).mean()


@pytest.mark.parametrize("options", [{"workers": 2}, {"accumulate": 2}])
def test_a_projection_from_a_key_in_a_module_passes_unless_workers_would_fold_it(options):
    check(project, Features(jax.random.PRNGKey(0)), **options)
    with pytest.raises(jd.Refused, match="write frozen='key'"):
        check(project, Features(jax.random.key(0)), **options)
    check(project, Features(jax.random.key(0)), frozen="key", **options)


def test_a_mask_from_a_key_that_never_advances_is_rejected():
    with pytest.raises(jd.Refused, match="from 'key', so they are the same in all steps"):
        check(lambda m, x: drop(m.w[...] * x, m.key).mean(), Features(jax.random.PRNGKey(0)))


def test_a_carried_key_that_is_also_read_as_numbers_is_rejected_for_parts_of_a_batch():
    def loss_fn(model, x):
        later, now = jax.random.split(model["rng"])
        return drop(model["w"] * x, now).mean() * jnp.float32(model["rng"][1]), {"rng": later}

    model = {"w": 1.0, "rng": jax.random.PRNGKey(3)}
    check(loss_fn, model, mutable="rng")
    with pytest.raises(jd.Refused, match="the same in all parts of a batch"):
        check(loss_fn, model, mutable="rng", workers=2)


@pytest.mark.medium
@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
@pytest.mark.parametrize("options", [{"workers": 4}, {"workers": 2, "accumulate": 2}])
def test_each_part_draws_other_numbers_from_a_carried_key(make_key, options):
    def loss_fn(model, x, key):
        later, now = jax.random.split(model["rng"])
        noise = jax.random.normal(now, x.shape)
        loss = drop(model["w"] * x + noise, key).mean()
        return loss, {"rng": later, "noise": jd.metrics.Rows(noise)}

    trainer = jd.execute(SGD, loss_fn, mutable="rng", **options)
    state = trainer.init({"w": 1.0, "rng": make_key(3)})
    before = trainer.evaluated_at(state)["rng"]
    state, metrics = trainer.step(state, X.reshape(trainer.workers, -1, 4))
    assert len(np.unique(metrics["noise"])) == X.size
    after = trainer.evaluated_at(state)["rng"]
    assert (after == jax.vmap(jax.random.split)(before)[:, 0]).all()
