"""By default the decoders recompute cheap operations, which saves memory."""

import contextlib
from unittest import mock

import jax
import numpy as np
import pytest
from flax import linen as nn

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")

SIZES = {"vocabulary": 32, "context": 64, "layers": 16, "heads": 1, "width": 64}
MODELS = {"gpt": jd.models.GPT(**SIZES), "llama": jd.models.Llama(**SIZES, kv_heads=1, hidden=192)}
TOKENS = np.random.default_rng(0).integers(0, 32, (8, 64), np.int32)


def plain_scan():
    return mock.patch.object(nn, "remat", lambda block, **_: block)


@pytest.mark.parametrize(
    "name",
    [pytest.param("llama", marks=pytest.mark.medium), pytest.param("gpt", marks=pytest.mark.slow)],
)
def test_the_gradient_needs_half_the_memory_and_no_further_product(name):
    model = MODELS[name]
    params = jax.eval_shape(model.init, jax.random.key(0), TOKENS)
    sizes = []
    products = []
    for context in (contextlib.nullcontext(), plain_scan()):
        with context:
            lowered = jax.jit(jax.grad(lambda x: model.apply(x, TOKENS).sum())).lower(params)
        sizes.append(lowered.compile().memory_analysis().temp_size_in_bytes)
        products.append(lowered.as_text().count("stablehlo.dot_general"))
    assert sizes[0] <= sizes[1] / 2
    assert products[0] == products[1]
