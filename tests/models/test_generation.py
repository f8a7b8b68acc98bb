"""Generated texts follow from the model, and matrices of low rank act like a change of its own."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

import jaxdist as jd
from jaxdist.models import lora

MODEL = jd.models.GPT(vocabulary=13, context=10, layers=2, heads=2, width=8)
START = jnp.array([[3, 1, 4], [1, 5, 9]])


def drawn(shapes, seed=0):
    """Random numbers in the place of parameters, so that no layer is without effect."""
    draw = np.random.default_rng(seed)
    return jax.tree.map(lambda x: draw.normal(0, 0.7, x.shape).astype(np.float32), shapes)


@pytest.fixture(scope="module")
def params():
    return jax.device_put(drawn(jax.eval_shape(MODEL.init, jax.random.key(0), START)["params"]))


@pytest.mark.slow
def test_each_token_is_the_likeliest_after_all_before_it(params):
    logits = jax.jit(lambda tokens: MODEL.apply({"params": params}, tokens))
    made = jd.models.generate(
        MODEL, params, START, length=7, key=jax.random.key(0), temperature=0.0
    )
    whole = np.concatenate([START, made], 1)
    expected = np.argmax(logits(whole), -1)[:, 2:-1]
    np.testing.assert_array_equal(made, expected)
    assert len({*made.ravel().tolist()}) > 1
    only = jd.models.generate(MODEL, params, START, length=7, key=jax.random.key(1), top=1)
    np.testing.assert_array_equal(only, made)


def test_a_text_that_does_not_fit_is_rejected(params):
    with pytest.raises(jd.Refused, match="at most 10 together"):
        jd.models.generate(MODEL, params, START, length=8, key=jax.random.key(0))


@pytest.mark.slow
def test_matrices_of_low_rank_act_like_other_weights(params):
    both = lora.init(MODEL, params, START, rank=2, key=jax.random.key(0))
    assert {*both["lora"]["blocks"]} == {"qkv", "attention_out", "mlp_up", "mlp_down"}
    assert both["lora"]["blocks"]["mlp_up"]["a"].shape == (2, 8, 2)
    both["lora"] = drawn(both["lora"], 1)
    beside = jax.jit(lambda both: lora.apply(MODEL, both, START))(both)
    merged = jax.jit(MODEL.apply)({"params": lora.merge(both)}, START)
    np.testing.assert_allclose(beside, merged, rtol=1e-4, atol=1e-4)
    before = jax.jit(MODEL.apply)({"params": params}, START)
    assert abs(beside - before).max() > 0.1


@pytest.mark.medium
def test_layers_for_lora_can_be_named(params):
    some = lora.init(MODEL, params, START, rank=1, key=jax.random.key(0), layers=["qkv"])
    assert {*some["lora"]["blocks"]} == {"qkv"}
    with pytest.raises(jd.Refused, match="no dense layer of"):
        lora.init(MODEL, params, START, rank=1, key=jax.random.key(0), layers=["conv"])
    with pytest.raises(jd.Refused, match="rank=0"):
        lora.init(MODEL, params, START, rank=0, key=jax.random.key(0))


@pytest.mark.parametrize("stored", [jnp.float32, jnp.bfloat16])
def test_lora_reaches_its_target_in_a_model_that_computes_in_half_precision(stored):
    model = nn.Dense(1, use_bias=False, dtype=jnp.bfloat16)
    x, kernel = jnp.ones((1, 1)), jnp.zeros((1, 1), stored)
    params = lora.init(model, {"kernel": kernel}, x, rank=1, key=jax.random.key(0))
    params["lora"]["a"] = jnp.ones_like(params["lora"]["a"])
    target, rate = 0.4, 1e-4  # b = 0.2, as the kernel acts as W + 2ab

    def loss(b):
        both = {**params, "lora": {**params["lora"], "b": b}}
        return abs(lora.apply(model, both, x)[0, 0] - target).astype(jnp.float32)

    def step(b, _):
        return b - jnp.asarray(rate, b.dtype) * jnp.sign(jax.grad(loss)(b)), None

    b, _ = jax.jit(lambda b: jax.lax.scan(step, b, length=2500))(params["lora"]["b"])
    assert b[0, 0] == pytest.approx(0.2, abs=1e-3)
