"""Trains with DiLoCo along an axis of its own mesh, and continues from a checkpoint within a round."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

mesh = jax.make_mesh((4, 2), ("replica", "tp"), (jax.sharding.AxisType.Auto,) * 2)
jax.set_mesh(mesh)
x = np.random.default_rng(0).uniform(1, 2, size=(4, 6)).astype(np.float32)
start = jax.device_put(np.ones(6, np.float32), jax.P("tp"))


def loss_fn(weights, x):
    return 0.5 * jnp.sum(jnp.mean(x, axis=0) * weights**2)


algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=2)
trainer = jd.execute(algorithm, loss_fn, worker_axis="replica")
state, _ = trainer.step(trainer.init(start), x)
jd.checkpoint.save("checkpoints", 1, state)
state = jd.checkpoint.restore("checkpoints", trainer.abstract_state(start)).state
state, _ = trainer.step(state, x)

local_models = (1 - 0.1 * x.astype(np.float64)) ** 2
expected = 1 - 0.7 * (1 - local_models.mean(0))
np.testing.assert_allclose(trainer.readout(state), expected, atol=1e-6)
print("OK")
