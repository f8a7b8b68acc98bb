"""The gradient of LoRA copies no frozen weights, and activation checkpointing follows its policy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.models import cpu_attention, lora

SMALL = jd.models.Llama(vocabulary=300, layers=2, heads=2, kv_heads=1, width=16, hidden=24)
TOKENS = np.random.default_rng(0).integers(0, 300, (1, 16), np.int32)


def adapted(model):
    base = jax.tree.map(
        lambda x: x.astype(jnp.bfloat16), model.init(jax.random.key(0), TOKENS)["params"]
    )
    return lora.init(model, base, TOKENS, rank=2, key=jax.random.key(1))


def trainer_of(model, **options):
    def loss(params, tokens, key):
        states, embedding = lora.apply(model, params, tokens, method="features")
        return jd.models.tiled_cross_entropy(states, embedding, tokens, **options).mean(), {}

    return jd.execute(jd.all_reduce(optax.sgd(1.0)), loss, workers=1, frozen=("base",))


@pytest.mark.slow
def test_a_step_of_8b_in_float32_makes_no_copy_of_its_bfloat16_weights(standard_promotion):
    sizes = {"layers": 32, "heads": 32, "kv_heads": 8, "width": 4096, "hidden": 14336}
    model = jd.models.Llama(vocabulary=128256, tied=False, dtype=jnp.float32, **sizes)
    compiled = (
        trainer_of(model).lower(jax.eval_shape(lambda: adapted(model)), TOKENS[None]).compile()
    )
    memory = compiled.memory_analysis()
    assert memory.temp_size_in_bytes < 0.2 * memory.argument_size_in_bytes


@pytest.mark.slow
def test_a_step_and_a_sample_of_lora_equal_those_of_the_merged_weights(standard_promotion):
    model = SMALL.clone(dtype=jnp.float32, tied=False)
    params, trainer = jax.jit(lambda: adapted(model))(), trainer_of(model, tile_size=16 * 128)
    base = jax.tree.map(lambda x: np.asarray(x, np.float32), params["base"])

    def merged(matrices):
        return lora.merge({"base": base, "lora": matrices})

    def loss(matrices):
        logits = model.apply({"params": merged(matrices)}, TOKENS)
        return optax.softmax_cross_entropy_with_integer_labels(logits, TOKENS).mean()

    expected = jax.jit(lambda x: optax.tree.sub(x, jax.grad(loss)(x)))(params["lora"])
    tuned = trainer.readout(trainer.step(trainer.init(params), TOKENS[None])[0])
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), tuned["lora"], expected)
    options = {"length": 8, "key": jax.random.key(0), "temperature": 0.0}
    apart, whole, before = (
        jd.models.generate(model, x, TOKENS, **options).tolist()
        for x in (tuned, jax.jit(merged)(expected), base)
    )
    assert apart == whole != before


@pytest.mark.parametrize("vocabulary", [384, 300])
def test_a_frozen_embedding_takes_two_products_and_gives_the_gradient_of_numpy(vocabulary):
    draw = np.random.default_rng(0)
    states, embedding, weights = (draw.normal(size=x) for x in ((2, 3, 8), (vocabulary, 8), (2, 3)))
    labels = np.int32([[0, vocabulary - 1, 200], [127, 128, 256]])

    def loss(states):
        losses = jd.models.tiled_cross_entropy(
            states, np.float32(embedding), labels, tile_size=6 * 128
        )
        return (losses * np.float32(weights)).sum()

    lowered = jax.jit(jax.value_and_grad(loss)).lower(np.float32(states))
    value, gradient = lowered.compile()(np.float32(states))
    softmax = np.exp(states @ embedding.T)
    softmax /= softmax.sum(-1, keepdims=True)
    chosen = np.take_along_axis(softmax, labels[..., None], -1)[..., 0]
    np.testing.assert_allclose(value, -(weights * np.log(chosen)).sum(), rtol=1e-5)
    np.testing.assert_allclose(
        gradient, weights[..., None] * (softmax @ embedding - embedding[labels]), atol=1e-5
    )
    assert lowered.as_text().count("stablehlo.dot_general") == 2


@pytest.mark.medium
def test_attention_in_blocks_equals_that_of_jax_with_its_gradient():
    draw = np.random.default_rng(0)
    arrays = [np.float32(draw.normal(size=(2, 11, heads, 4))) for heads in (6, 2, 2)]
    segments = np.sort(draw.integers(0, 3, (2, 11), np.int32))
    mask = segments[:, None, :, None] == segments[:, None, None, :]

    def results(attend):
        return jax.jit(lambda *x: (attend(*x), *jax.vjp(attend, *x)[1](arrays[0])))(*arrays)

    ours = results(lambda *x: cpu_attention.causal_attention(*x, segments))
    expected = results(lambda *x: jax.nn.dot_product_attention(*x, mask=mask, is_causal=True))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), ours, expected)


@pytest.mark.slow
def test_the_policy_dots_recomputes_only_the_two_products_of_the_attention():
    params = jax.eval_shape(SMALL.init, jax.random.key(0), TOKENS)

    def products(**options):
        gradient = jax.grad(lambda params: SMALL.clone(**options).apply(params, TOKENS).sum())
        return jax.jit(gradient).lower(params).as_text().count("stablehlo.dot_general")

    assert products() + 2 == products(remat_policy="dots") == products(remat=True) - 6
    with pytest.raises(jd.Refused, match="remat_policy='all'"):
        products(remat_policy="all")


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
def test_sampling_makes_no_float32_copy_of_bfloat16_weights():
    model = SMALL.clone(layers=32, width=256, hidden=1024, dtype=jnp.float32)
    params = jax.eval_shape(lambda: adapted(model))["base"]
    sample = jax.jit(lambda x, key: jd.models.generate(model, x, TOKENS[:, :1], length=3, key=key))
    needs = sample.lower(params, jax.random.key(0)).compile().memory_analysis()
    assert needs.temp_size_in_bytes < 0.2 * needs.argument_size_in_bytes
