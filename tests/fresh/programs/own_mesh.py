"""Sets a mesh, as Flax's tutorial does, and trains an annotated layer with data parallelism."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jaxdist as jd

jax.set_mesh(jax.make_mesh((4, 2), ("batch", "model")))
metadata = {"out_sharding": (None, "model")}
layer = nnx.Linear(4, 6, use_bias=False, rngs=nnx.Rngs(0), kernel_metadata=metadata)
x = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
kernel = np.asarray(layer.kernel[...], np.float64)

trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda layer, x: jnp.mean(layer(x) ** 2))
state = trainer.init(layer)
for _ in range(3):
    state, _ = trainer.step(state, x)
    kernel -= 0.1 * 2 * x.T @ x @ kernel / (16 * 6)

trained = trainer.readout(state).kernel[...]
np.testing.assert_allclose(trained, kernel, atol=1e-6)
assert trained.sharding.spec == jax.P(None, "model")
print("OK")
