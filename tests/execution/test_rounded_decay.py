"""Running statistics whose decay is rounded to 1 by `compute_dtype` get a warning."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.call_forms import in_every_form

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")
X = np.tile(np.float32([[1.0], [3.0]]), (2, 1, 1))


def trainer_of(form, loss, dtype=jnp.bfloat16):
    algorithm = jd.all_reduce(optax.sgd(0.1))
    return form.execute(algorithm, loss, workers=2, mutable="state", compute_dtype=dtype)


def check_running_mean(form, decay, dtype):
    @jax.jit
    def advance(mean, x):
        rounded = jnp.asarray(decay, x.dtype)
        return rounded * mean + (1 - rounded) * x.mean()

    def loss(model, x, key):
        return jnp.mean(x * model["w"]), {"state": advance(model["state"], x)}

    trainer = trainer_of(form, loss, dtype)
    trainer.check(trainer.abstract_state({"w": jnp.ones(()), "state": jnp.zeros(())}), X)


@in_every_form
def test_only_a_decay_that_the_dtype_rounds_to_one_is_rejected(form):
    with pytest.raises(jd.Refused, match="'state' uses a decay that is rounded to 1"):
        check_running_mean(form, 0.999, jnp.bfloat16)
    check_running_mean(form, 0.999, jnp.float16)
    check_running_mean(form, 0.9, jnp.bfloat16)
    check_running_mean(form, 1.0, jnp.float32)
    check_running_mean(form, 1.0, jnp.bfloat16)


@pytest.mark.medium
@pytest.mark.interop
@in_every_form
def test_the_suggested_fix_gives_haiku_its_statistics(form):
    hk = pytest.importorskip("haiku")

    def train(dtype):
        network = hk.transform_with_state(
            lambda x: hk.BatchNorm(True, True, 0.9995)(x.astype(dtype), True)
        )

        def loss(model, x, key):
            y, state = network.apply(model["params"], model["state"], key, x)
            return jnp.mean(y**2), {"state": state}

        params, state = network.init(jax.random.key(0), X[0])
        start = {"params": params, "state": jax.tree.map(jnp.zeros_like, state)}
        trainer = trainer_of(form, loss)
        state, _ = trainer.step(trainer.init(start), X)
        return trainer.readout(state)["state"]["batch_norm/~/mean_ema"]["average"]

    with pytest.raises(jd.Refused, match=r"rounded to 1.*x.astype\(jnp.float32\)"):
        train(jnp.bfloat16)
    np.testing.assert_allclose(train(jnp.float32), 2.0, rtol=1e-6)
