"""The Llama decoder: packed documents, generation, its files, and the cross entropy in tiles."""

import json
from functools import partial

import jax
import numpy as np
import optax
import pytest
from jax.sharding import Mesh
from ml_dtypes import bfloat16
from safetensors.numpy import load_file, save_file
from stand_ins.small_llama import MODEL, TEMPLATE, random_params, tokenizer

import jaxdist as jd
from jaxdist.models import tiled_cross_entropy
from jaxdist.models.attention import attend, splash

TOKENS = np.random.default_rng(0).integers(0, 289, (2, 12))
KINDS = {
    "llama": MODEL.clone(rope_scaling=(8.0, 1.0, 4.0, 16), tied=False, padding_token=3),
    "qwen2": MODEL.clone(qkv_bias=True),
    "qwen3": MODEL.clone(qk_norm=True, head_size=6),
}


@pytest.mark.medium
@pytest.mark.parametrize(
    "model",
    [MODEL, jd.models.GPT(vocabulary=289, context=12, layers=2, heads=2, width=8)],
    ids=["llama", "gpt"],
)
def test_a_packed_document_has_the_logits_that_it_has_alone(model):
    apply = partial(jax.jit(model.apply), {"params": random_params(model)})
    segments = np.repeat([[1, 2], [1, 1]], 6, axis=1)
    packed = apply(TOKENS, segments)
    alone = apply(np.roll(TOKENS, 6, axis=1), np.ones_like(segments))[:, :6]
    np.testing.assert_allclose(packed[0, 6:], alone[0], atol=1e-5)
    assert np.abs(packed[1, 6:] - alone[1]).max() > 0.05, "one document attends to all of itself"


@pytest.mark.medium
def test_the_kernel_for_tpus_groups_queries_and_separates_documents_as_xla_does():
    draw = np.random.default_rng(0).normal
    query, key, value = (np.float32(draw(size=(2, 70, heads, 16))) for heads in (4, 2, 2))
    segments = np.int32(np.arange(70)[None] >= np.array([[20], [45]]))
    by_kernel = jax.jit(partial(splash, causal=True, most=128, interpret=True))
    expected = jax.jit(partial(attend, causal=True))(query, key, value, segments=segments)
    np.testing.assert_allclose(by_kernel(query, key, value, segments), expected, atol=1e-5)


@pytest.mark.slow
def test_generation_with_the_cache_takes_the_most_likely_tokens():
    model = KINDS["qwen3"]
    params = random_params(model)
    drawn = jd.models.generate(
        model, params, TOKENS, length=5, key=jax.random.key(0), temperature=0
    )
    logits = jax.jit(model.apply)({"params": params}, np.concatenate([TOKENS, drawn], 1))
    np.testing.assert_array_equal(drawn, np.argmax(logits, -1)[:, 11:-1])


@pytest.fixture
def saved(tmp_path):
    """The folder of a model, and a function that changes its config.json."""
    jd.models.save_pretrained(tmp_path, MODEL, PARAMS)
    config = json.loads((tmp_path / "config.json").read_text())
    return tmp_path, lambda **more: (tmp_path / "config.json").write_text(json.dumps(config | more))


PARAMS = random_params(MODEL)


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
def test_a_saved_model_loads_again_with_its_chat_template(tmp_path, kind):
    words = tokenizer()
    words.tokenizer_config = {"tokenizer_class": "Qwen2Tokenizer"}
    model, params = KINDS[kind], random_params(KINDS[kind])
    (tmp_path / "chat_template.jinja").write_text("of an earlier model")
    with pytest.warns(UserWarning, match="removed chat_template.jinja"):
        jd.models.save_pretrained(tmp_path, model, params, words)
    loaded = jd.models.load_pretrained(tmp_path)
    assert json.loads((tmp_path / "config.json").read_text())["model_type"] == kind
    assert (loaded.model, loaded.tokenizer.chat_template) == (model, TEMPLATE)
    jax.tree.map(np.testing.assert_array_equal, loaded.params, params)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"hidden_act": "gelu"}, "hidden_act='gelu' in config.json: expected 'silu'"),
        ({"attention_dropout": 0.1}, "attention_dropout=0.1"),
        ({"sliding_window": 64}, "sliding_window=64"),
        ({"model_type": "mistral"}, "sliding_window=4096"),
        ({"model_type": "gemma3"}, "type gemma3: expected .* docs/training/language_models.md"),
        ({"model_type": "qwen2", "use_sliding_window": True}, "use_sliding_window=True"),
        ({"layer_types": ["full_attention", "sliding_attention"]}, "layer_types="),
        (
            {"rope_scaling": {"type": "yarn", "factor": 4.0}},
            "rope_scaling=.*yarn.* is not implemented",
        ),
        (
            {"rope_parameters": {"partial_rotary_factor": 0.5}},
            "rope_parameters=.* is not implemented",
        ),
        ({"quantization_config": {"bits": 4}}, "quantization_config="),
        ({"logit_scale": 2}, "logit_scale=2 in config.json is not implemented"),
        ({"num_key_value_heads": 3}, "expected heads that are a multiple of kv_heads"),
        (
            {"intermediate_size": 32},
            r"proj.weight has the shape \(.*\): expected \(.*32.*\), as config",
        ),
        (
            {"num_hidden_layers": 1},
            "has model.layers.1.input_layernorm.weight, for which the Llama has no",
        ),
        ({"tie_word_embeddings": False}, "has no 'lm_head.weight'"),
    ],
)
def test_an_option_that_is_not_implemented_is_an_error(saved, options, message):
    folder, change = saved
    change(**options)
    with pytest.raises(jd.Refused, match=message):
        jd.models.load_pretrained(folder)


@pytest.mark.medium
def test_shards_of_bfloat16_reach_the_devices_in_float32_part_by_part(tmp_path):
    model = MODEL.clone(width=256, hidden=512, layers=4)
    params = random_params(model)
    jd.models.save_pretrained(tmp_path, model, params)
    tensors = {
        name: x.astype(bfloat16) for name, x in load_file(tmp_path / "model.safetensors").items()
    }
    (tmp_path / "model.safetensors").rename(tmp_path / "consolidated.safetensors")
    files = {name: f"model-0000{1 + i % 2}-of-00002.safetensors" for i, name in enumerate(tensors)}
    for file in {*files.values()}:
        save_file({name: x for name, x in tensors.items() if files[name] == file}, tmp_path / file)
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    mesh = Mesh(np.array(jax.devices()).reshape(1, 8), ("worker", "fsdp"))
    loaded = jd.models.load_pretrained(tmp_path, mesh=mesh).params
    rounded = jax.tree.map(lambda x: x.astype(bfloat16).astype(np.float32), params)
    jax.tree.map(partial(np.testing.assert_array_equal, strict=True), loaded, rounded)
    whole = sum(x.nbytes for x in jax.tree.leaves(params))
    assert sum(x.addressable_shards[0].data.nbytes for x in jax.tree.leaves(loaded)) < whole / 7
    (tmp_path / "model-00002-of-00002.safetensors").unlink()
    with pytest.raises(jd.Refused, match="model-00002-of-00002.safetensors is missing"):
        jd.models.load_pretrained(tmp_path)


def cross_entropy_in_float64(states, embedding, labels, weights):
    """The losses, and the gradients of their weighted sum."""
    logits = np.float64(states) @ np.float64(embedding).T
    logs = logits - np.logaddexp.reduce(logits, -1, keepdims=True)
    hits = np.eye(len(embedding))[labels]
    slopes = (np.exp(logs) - hits) * weights[..., None]
    return -(logs * hits).sum(-1), slopes @ embedding, np.einsum("btv,btd->vd", slopes, states)


@pytest.mark.medium
@pytest.mark.parametrize(("vocabulary", "axes"), [(1001, ()), (100, ()), (1002, ("fsdp", "model"))])
def test_tiles_give_the_losses_and_gradients_of_whole_logits(vocabulary, axes):
    draw = np.random.default_rng(0)
    states, embedding = (np.float32(3 * draw.normal(size=x)) for x in ((4, 5, 8), (vocabulary, 8)))
    labels, weights = draw.integers(0, vocabulary, (4, 5)), np.float32(draw.random((4, 5)))
    labels[0, :2] = 0, vocabulary - 1

    def with_gradients(states, embedding):
        of = partial(tiled_cross_entropy, labels=labels, tile_size=20 * 128)
        losses, back = jax.vjp(of, states, embedding)
        return losses, *back(weights)

    devices = np.array(jax.devices()[: 2 ** len(axes)]).reshape(1, *[2] * len(axes))
    with jax.set_mesh(Mesh(devices, ("worker", *axes))):
        reached = jax.jit(with_gradients)(states, embedding)
    for x, y in zip(
        reached, cross_entropy_in_float64(states, embedding, labels, weights), strict=True
    ):
        np.testing.assert_allclose(x, y, atol=1e-5 * np.abs(y).max())


@pytest.mark.slow
def test_the_step_for_8192_tokens_and_152000_words_needs_less_than_a_gigabyte(tmp_path):
    """Whole logits would take 5 GB. The step is compiled, and not run."""
    np.save(tmp_path / "tokens.npy", np.arange(2000, dtype=np.uint32))
    model = MODEL.clone(vocabulary=152_000, layers=1)
    task = jd.tasks.text(1, model=model, tokens=tmp_path / "tokens.npy", context=128, batch_size=64)
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), task.loss_fn, workers=1)
    step = trainer.lower(
        jax.eval_shape(task.init, jax.random.key(0)), task.stream.batch(0)
    ).compile()
    assert step.memory_analysis().temp_size_in_bytes < 1e9
