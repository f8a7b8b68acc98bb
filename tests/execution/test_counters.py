"""Counters in the statistics of a model count on from 2^24, where a float32 would stand still."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from support.alternating_workers import every_other
from support.call_forms import in_every_form_with_workers

import jaxdist as jd

pytestmark = pytest.mark.medium

W, MANY = 4, 2**24
RING = jd.topology.ring(W)
METHODS = {
    "one gradient": jd.all_reduce(optax.sgd(0.1)),
    "one model each": jd.gossip(optax.sgd(0.1), RING),
    "idle workers": every_other(),
}


def loss(params, batch, key):
    stats = batch["stats"]
    new = {"steps": stats["steps"] + 1, "mean": 0.9 * stats["mean"] + 0.1 * batch["x"].mean(0)}
    return jnp.mean((batch["x"] - params[None]) ** 2), {
        "stats": new,
        "rows": jnp.int32(len(batch["x"])),
    }


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("devices", sample([1, 4], [1]))
@pytest.mark.parametrize("method", METHODS)
@in_every_form_with_workers
def test_counters_in_statistics_stay_integers(form, method, devices, parts):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:devices]), ("worker",))
    given = {"accumulate": parts, "batch_axes": {"stats": None}}
    trainer = form.execute(METHODS[method], loss, workers=W, mesh=mesh, **given)
    state = trainer.init(jnp.zeros(3))
    stats = {"steps": np.int32([MANY, 2**31 - 9]), "mean": np.zeros(3, np.float32)}
    for _ in range(3):
        rows = jax.tree.map(lambda x: np.broadcast_to(x, (W, *x.shape)), stats)
        state, metrics = trainer.step(state, {"x": np.ones((W, 4, 3), np.float32), "stats": rows})
        stats = jax.device_get(metrics["stats"])
    assert stats["steps"].dtype == np.int32
    assert stats["steps"].tolist() == [MANY + 3, 2**31 - 6]
    np.testing.assert_allclose(stats["mean"], 1 - 0.9**3, rtol=1e-6)
    assert metrics["rows"].dtype == np.float32


def test_steps_report_the_counters_of_each():
    trainer = jd.execute(METHODS["idle workers"], loss, workers=W)
    stats = {
        "steps": np.arange(MANY, MANY + 3, dtype=np.int32),
        "mean": np.zeros((3, 3), np.float32),
    }
    rows = jax.tree.map(lambda x: np.repeat(x[:, None], W, 1), stats)
    batches = {"x": np.ones((3, W, 4, 3), np.float32), "stats": rows}
    _, metrics = trainer.steps(trainer.init(jnp.zeros(3)), batches)
    assert metrics["stats"]["steps"].tolist() == [MANY + 1, MANY + 2, MANY + 3]
