"""A worker that waits for one that drops out changes nothing of its own in that step."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd


@pytest.mark.medium
@pytest.mark.parametrize("average", [False, True])
def test_personal_and_mutable_arrays_take_as_many_steps_as_the_others(standard_promotion, average):
    def loss(model, x, key):
        return -model["body"] - model["head"], {"count": model["count"] + 1}

    sgd = optax.sgd(1.0)
    clock = jd.clock.speeds([1.0, 0.01])
    algorithm = jd.asynchronous_local(sgd, sgd, clock=clock, local_steps=2, buffer=2, wait=True)
    # Worker 0 has delivered after two steps, and waits during the third.
    algorithm = jd.faulty(algorithm, jd.faults.workers_lost([1], start=2))
    trainer = jd.execute(
        algorithm, loss, workers=2, personal="head", mutable="count", average_mutable=average
    )
    state = trainer.init({name: jnp.zeros(()) for name in ("body", "head", "count")})
    for expected in 1, 2, 2, 3:
        state, metrics = trainer.step(state, jnp.zeros(2))
        model = {name: x[0] for name, x in trainer.evaluated_at(state).items()}
        assert model == {"body": expected, "head": expected, "count": expected}
        assert np.isfinite(metrics["loss"])
