"""A loss may look as JAX users write it. Warnings are errors, so none of these programs gets one."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support.call_forms import in_every_form, in_every_form_with_workers

import jaxdist as jd

TARGETS = np.float32([[1, 2], [3, 6]])


def error(w, x):
    return jnp.mean((w - x) ** 2) / 2


def repeat_loss(w, x, key):
    metrics = {"loss": error(w, x)}
    return metrics["loss"], metrics


def train(form, loss_fn, params=0.0, **options):
    trainer = form.execute(jd.all_reduce(optax.sgd(0.5)), loss_fn, workers=2, **options)
    state = trainer.init(params)
    for _ in range(2):
        state, metrics = trainer.step(state, TARGETS)
    return trainer.readout(state), metrics


PLAIN = {
    "no key": error,
    "bare": lambda w, x, key: error(w, x),
    "jitted": jax.jit(error),
    "no aux": lambda w, x: (error(w, x), None),
    "repeated": repeat_loss,
    "option": lambda w, x, train=True: error(w, x) if train else None,
    "bound option": partial(lambda w, x, scale: scale * error(w, x), scale=1),
    "bound key": partial(lambda w, x, key: key * error(w, x), key=1),
}


@pytest.mark.parametrize("name", PLAIN)
@in_every_form
def test_each_form_trains_the_same_model(form, name):
    model, metrics = train(form, PLAIN[name])
    assert model == 2.25
    assert metrics == {"loss": np.mean((1.5 - TARGETS) ** 2) / 2}


def report(w, x, key, step):
    return error(w, x), {"draw": jax.random.uniform(key), "count": step}


WITH_KEY_AND_STEP = {
    "other name": lambda w, x, dropout_rng, step: report(w, x, dropout_rng, step),
    "keywords": lambda w, x, *, step, key: report(w, x, key, step),
    "step first": lambda w, x, step, rng: report(w, x, rng, step),
    "after an option": lambda w, x, train=True, key=None, *, step: report(w, x, key, step),
    "unnamed": lambda *args, step: report(*args, step),
}


@pytest.mark.parametrize("name", WITH_KEY_AND_STEP)
@in_every_form_with_workers
def test_the_key_and_the_step_reach_their_parameters(form, name):
    _, metrics = train(form, WITH_KEY_AND_STEP[name])
    step_key = jax.random.fold_in(jax.random.key(0), 1)
    draws = [jax.random.uniform(jax.random.fold_in(step_key, worker)) for worker in (0, 1)]
    assert (metrics["draw"], metrics["count"]) == (pytest.approx(np.mean(draws)), 1)


@in_every_form
def test_a_loss_may_make_its_keys_from_the_step(form):
    make_key = partial(jax.random.fold_in, jax.random.PRNGKey(7))
    _, metrics = train(form, lambda w, x, step: report(w, x, make_key(step), step))
    assert metrics["draw"] == jax.random.uniform(make_key(1))


@in_every_form
def test_another_metric_named_loss_is_kept_next_to_the_loss(form):
    _, metrics = train(form, lambda w, x: (error(w, x) + 1, {"loss": error(w, x)}), accumulate=2)
    assert metrics == {"loss": 3.875, "aux.loss": 2.875}


@in_every_form
def test_a_bare_loss_updates_the_state_of_an_nnx_module(form):
    norm = nnx.BatchNorm(1, momentum=0.5, rngs=nnx.Rngs(0))
    model, _ = train(form, lambda norm, x: norm(x[:, None]).mean(), norm)
    assert model.mean[0] == 2.25


@pytest.mark.interop
@in_every_form
def test_a_loss_may_use_up_a_state_of_equinox_outside_of_vmap(form):
    eqx = pytest.importorskip("equinox")

    class Counted(eqx.Module):
        w: jax.Array
        calls: eqx.nn.StateIndex

        def __init__(self):
            self.w = jnp.zeros(())
            self.calls = eqx.nn.StateIndex(jnp.zeros(()))

    def loss_fn(params, x):
        model, state = params["model"], params["state"]
        return error(model.w, x), {"state": state.set(model.calls, state.get(model.calls) + 1)}

    model, state = eqx.nn.make_with_state(Counted)()
    trained, _ = train(form, loss_fn, {"model": model, "state": state}, mutable="state")
    assert (trained["model"].w, trained["state"].get(model.calls)) == (2.25, 2)
