"""Losses of published programs: noise schedules in mixed precision, carried keys, and a neural ODE."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from trajectories import mesh_of

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.random.default_rng(0).normal(size=(2, 4, 2)).astype(np.float32)
SGD = jd.all_reduce(optax.sgd(1.0))


def test_tables_and_frozen_statistics_stay_exact_in_mixed_precision():
    close = np.float32([0.9999, 0.999])
    model, seen = (
        {
            "params": {"w": close, "norm": close, "bias": close},
            "batch_stats": close,
            "alphas": close,
        },
        [],
    )

    def loss(model, x, key):
        seen.append(jax.tree.map(lambda x: x.dtype.itemsize, model))
        noise = jnp.take(jnp.sqrt(1 - model["alphas"]), jnp.int32(x[0, 0] > 100))
        return (x[0] + model["params"]["bias"])[0], {"noise": noise}

    options = {
        "workers": 2,
        "frozen": ["alphas", "batch_stats", "**/bias"],
        "compute_dtype": jnp.bfloat16,
    }
    trainer = jd.execute(SGD, loss, **options)
    with pytest.warns(UserWarning, match="write keep_dtype='alphas'"):
        trainer.check(trainer.abstract_state(model), X)
    trainer = jd.execute(SGD, loss, **options, keep_dtype=["alphas", "**/norm"])
    assert float(trainer.step(trainer.init(model), X)[1]["noise"]) == pytest.approx(
        np.sqrt(1 - close[0])
    )
    assert seen[-1] == {"params": {"w": 2, "norm": 4, "bias": 2}, "batch_stats": 4, "alphas": 4}


def test_a_legacy_key_is_named_if_all_workers_draw_the_same_from_it():
    def check(rng, mixed=lambda rng, key: rng):
        def loss(model, x, key):
            later, now = jax.random.split(mixed(model["rng"], key))
            _, noise = jax.lax.scan(
                lambda _, key: (None, jax.random.normal(key)), None, jax.random.split(now)
            )
            return model["w"] * noise.sum() * jax.random.normal(key), {"rng": later}

        trainer = jd.execute(SGD, loss, workers=2, mutable="rng")
        trainer.check(trainer.abstract_state({"w": 1.0, "rng": rng}), X)

    with pytest.warns(UserWarning, match="draws from 'rng'.* all workers draw the same"):
        check(jax.random.PRNGKey(0))
    check(jax.random.key(0))
    check(jax.random.PRNGKey(0), lambda rng, key: jax.random.fold_in(rng, jax.random.bits(key)))


@pytest.mark.slow
@pytest.mark.interop
@pytest.mark.parametrize("devices", [1, 2])
def test_the_default_adjoint_of_diffrax_gives_the_gradient_of_plain_jax(devices):
    diffrax = pytest.importorskip("diffrax")

    def loss(w, x, key):
        term = diffrax.ODETerm(lambda t, y, args: jnp.tanh(w * y))

        def solve(y):
            return diffrax.diffeqsolve(term, diffrax.Euler(), 0, 1, 0.25, y, max_steps=4).ys

        return jnp.mean(jax.vmap(solve)(x) ** 2), {}

    trainer = jd.execute(SGD, loss, workers=2, mesh=mesh_of(devices))
    trained = trainer.readout(trainer.step(trainer.init(jnp.ones(2)), X)[0])
    gradient, _ = jax.jit(jax.grad(loss, has_aux=True))(jnp.ones(2), X.reshape(8, 2), None)
    np.testing.assert_allclose(trained, 1 - gradient, atol=1e-6)
