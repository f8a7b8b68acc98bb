"""A policy of `jax.checkpoint` can save the projections of the transformers by their names."""

import jax
import numpy as np
import pytest

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

SIZES = {"layers": 2, "heads": 2, "width": 16}
TOKENS = np.zeros((2, 8), np.int32)
MODELS = {
    "gpt": (jd.models.GPT(**SIZES, vocabulary=32, context=8), TOKENS),
    "llama": (jd.models.Llama(**SIZES, vocabulary=32, kv_heads=1, hidden=24), TOKENS),
    "vit": (jd.models.ViT(**SIZES, patch=4, classes=3), np.zeros((2, 8, 8, 3), np.float32)),
}


def count_products(model, inputs, *names):
    model = model.clone(remat_policy=jax.checkpoint_policies.save_only_these_names(*names))
    params = jax.eval_shape(model.init, jax.random.key(0), inputs)
    gradient = jax.jit(jax.grad(lambda params: model.apply(params, inputs).sum()))
    return gradient.lower(params).as_text().count("stablehlo.dot_general")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "saved", "products"),
    [
        ("llama", ("query", "key", "value", "attention_out", "mlp_gate", "mlp_up"), 6),
        pytest.param("llama", ("query", "mlp_gate"), 2, marks=pytest.mark.slow),
        # One product makes the queries, keys and values of these.
        ("gpt", ("query", "key", "value", "attention_out", "mlp_up"), 3),
        pytest.param("vit", ("attention_out", "mlp_up"), 2, marks=pytest.mark.slow),
    ],
)
def test_a_saved_projection_is_not_computed_again(name, saved, products):
    assert count_products(*MODELS[name]) - count_products(*MODELS[name], *saved) == products
