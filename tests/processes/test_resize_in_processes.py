"""`jd.resize` in two processes, from a mesh that has other axes or other devices than the new one."""

import json

import numpy as np
import pytest
import runs

RESIZE = """
import json, os, jax, numpy as np, optax, jaxdist as jd
from flax import nnx

jd.processes.initialize()
rngs, algorithm = nnx.Rngs(0), jd.local_sgd(optax.sgd(0.1), period=2)
model = nnx.Sequential(nnx.Linear(2, 1, use_bias=False, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
model.layers[0].kernel[...] = np.float32([[1], [2]])
loss = lambda model, x, key: (model.layers[0](x).sum() + 0 * model(x).sum(), {})
if os.environ["BEFORE"] == "other axes":
    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 2)), ("worker", "spare"))
else:
    mesh = jax.sharding.Mesh(jax.devices()[::2], ("worker",))
before, after = jd.execute(algorithm, loss, workers=2, mesh=mesh), jd.execute(algorithm, loss, workers=4)
state, _ = before.step(before.init(model), np.float32([[[1, 2]], [[3, 6]]]))
state, _ = after.step(jd.resize(state, before, after).state, np.ones((4, 1, 2), np.float32))
print(json.dumps(np.asarray(after.readout(state).layers[0].kernel[...]).ravel().tolist()))
"""


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("before", ["other axes", "other devices"])
def test_a_model_with_random_keys_is_resized_from_another_mesh(before):
    for out, _ in runs.together(RESIZE, BEFORE=before, JAX_NUM_CPU_DEVICES="2"):
        # The mean gradients of the two steps are (2, 4) and (1, 1).
        np.testing.assert_allclose(json.loads(out.splitlines()[-1]), [0.7, 1.5], rtol=1e-6)
