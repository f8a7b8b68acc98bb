"""Running statistics of a Flax model are kept, or the loss is rejected."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from support.call_forms import SIMULATED, in_every_form

import jaxdist as jd

BATCH = np.random.default_rng(0).normal(size=(2, 8, 3)).astype(np.float32)


def step(form, norm, *, returned=False, **merged):
    graph, params, rest = nnx.split(norm, nnx.Param, ...)

    def loss(params, batch, key):
        model = nnx.merge(graph, params, rest, **merged)
        value = jnp.mean(model(batch) ** 2)
        return value, {
            "stats": nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))
        } if returned else {}

    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    return trainer.step(trainer.init(params), BATCH)[1]


@in_every_form
def test_a_loss_that_drops_batch_statistics_is_rejected(form, standard_promotion):
    norm = nnx.BatchNorm(3, rngs=nnx.Rngs(0))
    with pytest.raises(jd.Refused, match="loss updates the running statistics of a BatchNorm"):
        step(form, norm, copy=True)


@pytest.mark.medium
@in_every_form
def test_a_loss_that_returns_them_or_only_reads_them_trains(form, standard_promotion):
    norm = nnx.BatchNorm(3, momentum=0.0, rngs=nnx.Rngs(0))
    stats = step(form, norm, copy=True, returned=True)["stats"]
    np.testing.assert_allclose(stats["mean"], BATCH.mean((0, 1)), atol=1e-6)
    norm.use_running_average = True
    assert np.isfinite(step(form, norm, copy=True)["loss"])
    assert np.isfinite(step(form, nnx.LayerNorm(3, rngs=nnx.Rngs(0)))["loss"])


NORM = nn.BatchNorm(use_running_average=False, momentum=0.0)


def linen_step(form, params, loss, **options):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2, **options)
    return trainer.readout(trainer.step(trainer.init(params), BATCH)[0])


@pytest.mark.slow
@pytest.mark.essential
def test_a_linen_loss_returns_them_or_is_told_to(standard_promotion):
    variables = NORM.init(jax.random.key(0), BATCH[0])

    def kept(variables, batch, key):
        y, updates = NORM.apply(variables, batch, mutable=["batch_stats"])
        return jnp.mean(y**2), updates

    def dropped(variables, batch, key):
        return kept(variables, batch, key)[0], {}

    def of_a_constant(params, batch, key):
        return dropped({**variables, "params": params}, batch, key)

    trained = linen_step(SIMULATED, variables, kept, mutable="batch_stats")
    np.testing.assert_allclose(trained["batch_stats"]["mean"], BATCH.mean((0, 1)), atol=1e-6)
    with pytest.raises(jd.Refused, match="dropped does not return 'batch_stats', which is mutable"):
        linen_step(SIMULATED, variables, dropped, mutable=["batch_stats"])
    jax.tree.map(np.testing.assert_array_equal, linen_step(SIMULATED, variables, kept), trained)
    with pytest.raises(jd.Refused, match="dropped updates the running statistics"):
        linen_step(SIMULATED, variables, dropped)
    with pytest.raises(jd.Refused, match="of_a_constant updates the running statistics of a Batch"):
        linen_step(SIMULATED, variables["params"], of_a_constant)


@in_every_form
def test_statistics_that_nothing_reads_may_be_frozen_as_the_error_advises(form, standard_promotion):
    variables = NORM.init(jax.random.key(0), BATCH[0])

    def loss(variables, batch):
        return NORM.apply(variables, batch, mutable=["batch_stats"])[0].mean()

    with pytest.raises(jd.Refused, match='frozen="batch_stats"'):
        linen_step(form, variables, loss)
    trained = linen_step(form, variables, loss, frozen="batch_stats")
    np.testing.assert_allclose(trained["params"]["bias"], -0.1 / 3, rtol=1e-5)


def check(form, loss, model):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=2)
    trainer.check(trainer.abstract_state(model), BATCH)


def normalize(variables, x):
    return NORM.apply(variables, x, mutable=["batch_stats"])[0].max()


@in_every_form
def test_a_discriminator_may_drop_its_statistics_and_an_encoder_of_two_views_may_not(form):
    variables = NORM.init(jax.random.key(0), BATCH[0])

    def of_gan(model, real, key):
        fake = model["generator"] * jax.random.normal(key, real.shape)
        return normalize(model["critic"], real) - normalize(model["critic"], fake)

    def of_critic(critic, real, key):
        return normalize(critic, real) - normalize(critic, jax.random.normal(key, real.shape))

    def of_two_views(encoder, x, key):
        return normalize(encoder, x) - normalize(encoder, x + jax.random.normal(key, x.shape))

    check(form, of_gan, {"generator": 1.0, "critic": variables})
    check(form, lambda w, x: normalize(variables, w * x), 1.0)
    check(form, of_critic, variables)
    with pytest.raises(jd.Refused, match="of_two_views updates the running statistics"):
        check(form, of_two_views, variables)


@in_every_form
def test_a_model_that_is_given_no_statistics_drops_none(form):
    check(form, normalize, {"params": NORM.init(jax.random.key(0), BATCH[0])["params"]})
