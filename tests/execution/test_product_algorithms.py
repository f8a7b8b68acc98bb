"""JAX's attention asks no device for an algorithm that it lacks, and keeps its values."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.execution.rewrites.rewriter import apply_rewrites
from jaxdist.execution.rewrites.xla_rewrites import choose_rules
from jaxdist.models.attention import attend

pytestmark = pytest.mark.usefixtures("standard_promotion")
T4 = SimpleNamespace(platform="gpu", compute_capability="7.5")
A100 = SimpleNamespace(platform="gpu", compute_capability="8.0")
B200 = SimpleNamespace(platform="gpu", compute_capability="10.0")
AMD = SimpleNamespace(platform="gpu", compute_capability="gfx942")
TPU = SimpleNamespace(platform="tpu")
X = np.random.default_rng(0).integers(-8, 8, (1, 4, 2, 8)) / 8  # exact in 16 bits


def attend_in_numpy(x):
    scores = np.exp(np.einsum("bqhs,bkhs->bhqk", x, x) / np.sqrt(x.shape[-1]))
    return np.einsum("bhqk,bkhs->bqhs", scores / scores.sum(-1, keepdims=True), x)


def asks_for_algorithm(function, *arguments):
    lowered = jax.jit(function).trace(*arguments).lower(lowering_platforms=("cuda",))
    return "lhs_precision_type" in lowered.as_text()


@pytest.mark.parametrize(
    ("device", "dtype", "has_algorithm"),
    [
        (T4, "bfloat16", False),
        (T4, "float16", True),
        (A100, "bfloat16", True),
        (B200, "bfloat16", True),
        (AMD, "bfloat16", True),
        (TPU, "bfloat16", True),
        (TPU, "float16", False),
    ],
)
def test_a_step_asks_only_for_the_algorithms_of_its_device(device, dtype, has_algorithm):
    chosen = choose_rules(lanes=1, on_cpu=False, spread=False, reproducible=False, device=device)
    gradient = jax.grad(lambda x: jax.nn.dot_product_attention(x, x, x).sum())
    assert asks_for_algorithm(apply_rewrites(gradient, chosen), X.astype(dtype)) == has_algorithm


def test_our_attention_needs_no_step_to_run_on_a_t4(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(jax, "local_devices", lambda: [T4])
    x = X.astype(jnp.bfloat16)
    assert not asks_for_algorithm(lambda x: attend(x, x, x, causal=False), x)
    attended = attend(x, x, x, causal=False)
    assert attended.dtype == jnp.bfloat16
    np.testing.assert_allclose(np.float32(attended), attend_in_numpy(X), atol=2**-8)


def test_a_step_in_bfloat16_says_what_a_t4_computes_instead(monkeypatch):
    def lower(dtype):
        trainer = jd.execute(
            jd.all_reduce(optax.sgd(0.1)), lambda w, x: (x @ w).mean(), compute_dtype=dtype
        )
        trainer.lower(np.ones(2, np.float32), np.ones((8, 2), np.float32))

    monkeypatch.setattr(jax.Device, "compute_capability", "7.5", raising=False)
    lower(jnp.float16)
    with pytest.warns(UserWarning, match="has no bfloat16, so it multiplies .* in float32"):
        lower(jnp.bfloat16)
