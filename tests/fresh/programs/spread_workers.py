"""Sets a mesh, and trains two simulated workers that each spread their examples over four devices."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

jax.set_mesh(jax.make_mesh((8,), ("data",)))
x = np.random.default_rng(0).normal(size=(2, 8, 3)).astype(np.float32)


def loss_fn(center, x):
    return 0.5 * jnp.mean(jnp.sum((x - center) ** 2, axis=-1))


trainer = jd.execute(jd.all_reduce(optax.sgd(0.5)), loss_fn, workers=2, spread_examples=True)
state, _ = trainer.step(trainer.init(np.zeros(3, np.float32)), x)

np.testing.assert_allclose(trainer.readout(state), 0.5 * x.mean((0, 1)), atol=1e-6)
print("OK")
