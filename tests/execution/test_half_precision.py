"""Gradients in half precision are those of float32, but for the rounding of single numbers."""

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

pytestmark = pytest.mark.medium

EXAMPLES, TOKENS, FEATURES = 16, 64, 4


def loss(params, batch, key):
    """Each parameter gets a slope from all tokens; that of each token is exact in half precision."""
    x = params["embedding"][batch["tokens"]] @ params["kernel"] + params["bias"][None, None]
    return jnp.mean((x * params["scale"][None, None]).astype(jnp.float32)), {}


def gradient(workers, dtype, method=jd.all_reduce):
    ones = jnp.ones(FEATURES)
    params = {
        "embedding": jnp.ones((3, FEATURES)),
        "kernel": jnp.eye(FEATURES),
        "bias": ones,
        "scale": ones * FEATURES,
    }
    mesh = default_mesh(workers, jax.devices()[:1])
    made = jd.execute(method(optax.sgd(1.0)), loss, workers=workers, mesh=mesh, compute_dtype=dtype)
    batch = {"tokens": np.zeros((workers, EXAMPLES, TOKENS), np.int32)}
    state, _ = made.step(made.init(params), batch)
    return jax.tree.map(lambda x, y: np.asarray(x - y), params, made.readout(state))


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
@pytest.mark.parametrize("workers", [1, 4])
def test_gradients_summed_over_all_tokens_lose_no_terms(workers, dtype):
    """XLA on CPU would add only the first 256 of them to a sum in bfloat16."""
    half, expected = gradient(workers, dtype), gradient(workers, None)
    np.testing.assert_allclose(expected["bias"], 1)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0.01), half, expected)


@pytest.mark.slow
@pytest.mark.essential
def test_pooling_windows_lose_no_terms(standard_promotion):
    def pooled(params, batch, key):
        mean = flax.linen.avg_pool((params * batch)[None, :, :, None], (32, 32))
        return mean.astype(jnp.float32).sum(), {}

    made = jd.execute(jd.all_reduce(optax.sgd(1.0)), pooled, workers=1, compute_dtype=jnp.bfloat16)
    _, metrics = made.step(made.init(jnp.ones(())), np.ones((1, 32, 32), np.float32))
    assert metrics["loss"] == 1
