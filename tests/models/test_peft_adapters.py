"""LoRA adapters go out and come in in PEFT's format."""

import json
import shutil
from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
from jax.sharding import Mesh
from safetensors.numpy import load_file, save_file
from stand_ins.small_llama import MODEL, TEMPLATE, random_params, tokenizer

import jaxdist as jd
from jaxdist.models import lora
from jaxdist.models.pretrained import base_models

PARAMS = random_params(MODEL)
GPT = jd.models.GPT(vocabulary=289, context=16, layers=2, heads=2, width=16)
TOKENS = np.random.default_rng(0).integers(0, 289, (2, 9), np.int32)
DRAW = np.random.default_rng(1)
A, B = (DRAW.normal(size=shape).astype(np.float32) for shape in ((2, 16), (8, 2)))
MODULE = "base_model.model.model.layers.1.self_attn.v_proj"


def write_adapter(folder, **changes):
    """Writes an adapter with the scale 3 for the values of the second block."""
    folder.mkdir(exist_ok=True)
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 6, "target_modules": ["v_proj"]}
    config |= {"layers_to_transform": [1], "base_model_name_or_path": str(folder.parent / "base")}
    (folder / "adapter_config.json").write_text(json.dumps(config | changes))
    tensors = {f"{MODULE}.lora_A.weight": A, f"{MODULE}.lora_B.weight": B}
    save_file(tensors, folder / "adapter_model.safetensors")
    return folder


def assert_adapted(params):
    expected = PARAMS["blocks"]["value"]["kernel"].copy()
    expected[1] += 3 * (B @ A).T.reshape(16, 2, 4)
    np.testing.assert_allclose(params["blocks"]["value"]["kernel"], expected, atol=1e-5)


@pytest.fixture
def base(tmp_path):
    jd.models.save_pretrained(tmp_path / "base", MODEL, PARAMS, tokenizer())
    return tmp_path / "base"


@pytest.mark.slow
def test_an_adapter_is_applied_exactly_once_wherever_it_lies(base, tmp_path):
    mesh = Mesh(np.array(jax.devices()[:4]).reshape(2, 2), ("fsdp", "model"))
    alone = write_adapter(tmp_path / "alone")
    assert_adapted(jd.models.load_pretrained(alone, mesh=mesh).params)
    loaded = jd.models.load_pretrained(base, adapter=alone)
    assert_adapted(lora.merge(loaded.params))
    assert loaded.tokenizer.chat_template == TEMPLATE
    jd.models.save_adapter(alone, loaded._replace(tokenizer=tokenizer("new")))
    assert jd.models.load_pretrained(alone).tokenizer.chat_template == "new"
    assert jd.models.load_pretrained(alone, adapter=alone).model.name_or_path == str(base)
    assert jd.models.load_pretrained(alone).model.name_or_path is None
    write_adapter(base)
    assert_adapted(jd.models.load_pretrained(base).params)
    assert_adapted(lora.merge(jd.models.load_pretrained(base, adapter=base).params))
    for save in (jd.models.save_pretrained, jd.models.save_adapter):
        with pytest.raises(jd.Refused, match="applies an adapter to the model in the same folder"):
            save(base, loaded)
    shutil.rmtree(base)
    with pytest.raises(jd.Refused, match="needs its base model"):
        jd.models.load_pretrained(alone)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"use_dora": True}, "use_dora=True .* not implemented"),
        ({"modules_to_save": ["lm_head"]}, "modules_to_save=.* not implemented"),
        ({"bias": "all"}, "bias='all'"),
        ({"peft_type": "IA3"}, "peft_type='IA3'"),
        ({"init_lora_weights": "pissa"}, "init_lora_weights='pissa'"),
        ({"of_the_future": 3}, "of_the_future=3"),
        (
            {"target_modules": ["v_proj", "lm_head"]},
            r"has \['lm_head'\]: expected some of down_proj",
        ),
        ({"target_modules": "("}, "not a regular expression"),
        ({"layers_to_transform": None}, "has no .*layers.0.self_attn.v_proj.lora_A"),
        ({"r": 4}, r"expected the shape \(4, 16\)"),
        ({"r": "2"}, "expected the type int"),
        ({"alpha_pattern": {"v_proj": 0}}, "lora_alpha=0 .* positive"),
    ],
)
def test_an_option_that_cannot_be_used_is_named(base, tmp_path, changes, message):
    with pytest.raises(jd.Refused, match=message):
        jd.models.load_pretrained(base, adapter=write_adapter(tmp_path / "a", **changes))


@pytest.mark.medium
def test_dropout_and_further_tensors_are_not_passed_over(base, tmp_path):
    adapter = write_adapter(tmp_path / "a", lora_dropout=0.1)
    with pytest.warns(UserWarning, match="lora_dropout=0.1"):
        jd.models.load_pretrained(base, adapter=adapter)
    file = adapter / "adapter_model.safetensors"
    save_file({**load_file(file), "base_model.model.lm_head.weight": A}, file)
    with pytest.raises(jd.Refused, match="has base_model.model.lm_head.weight"):
        jd.models.load_pretrained(adapter)


def test_the_base_model_of_a_run_is_not_replaced_from_any_directory(base, monkeypatch):
    monkeypatch.chdir(base.parent)
    about = [base_models.about(x, None) for x in ("base", write_adapter(base.parent / "merged"))]
    monkeypatch.chdir(base)
    for metadata in (*about, {"base_model": str(base)}):
        with pytest.raises(jd.Refused, match="has the base model of this run"):
            jd.models.save_pretrained(".", SimpleNamespace(metadata=metadata, params=PARAMS))


def test_alpha_travels_with_the_parameters_and_every_layer_must_exist():
    model, x = jd.models.MLP((8,)), np.ones((1, 16), np.float32)
    base = {"Dense_0": {"kernel": np.zeros((16, 8), "f"), "bias": np.zeros(8, "f")}}

    def made(**options):
        shapes = jax.eval_shape(
            lambda: lora.init(model, base, x, rank=2, key=jax.random.key(0), **options)
        )
        return {"base": base, "lora": jax.tree.structure(shapes["lora"]).unflatten([A.T, B.T])}

    assert {*made(alpha=4)["lora"]["Dense_0"]} == {"a", "b"}, "the tree of earlier runs"
    params, update = made(alpha=0.5), 0.25 * (B @ A).T
    np.testing.assert_allclose(lora.apply(model, params, x), x @ update, atol=1e-5)
    np.testing.assert_allclose(lora.merge(params)["Dense_0"]["kernel"], update, atol=1e-6)
    with pytest.raises(jd.Refused, match=r"no dense layer of \['Dens'\]: expected some of Dense_0"):
        made(layers=["Dense_0", "Dens"])
    with pytest.raises(jd.Refused, match="expected a positive number"):
        made(alpha=0)


OF_PEFT = {
    "all": (MODEL, {"target_modules": "all-linear", "lora_alpha": 5}),
    "rslora": (MODEL, {"use_rslora": True, "layers_to_transform": 0, "target_modules": ["o_proj"]}),
    "patterns": (
        MODEL,
        {
            "target_modules": ".*[qvp]_proj",
            "exclude_modules": ["0.mlp.up_proj"],
            "rank_pattern": {"1.self_attn.q_proj": 5},
            "alpha_pattern": {"v_proj": 1},
        },
    ),
    "gpt2": (GPT, {"target_modules": ["c_attn", "attn.c_proj", "c_fc"], "fan_in_fan_out": True}),
}


@pytest.mark.slow
@pytest.mark.interop
@pytest.mark.parametrize("name", OF_PEFT)
def test_peft_and_jaxdist_give_the_same_logits_for_each_other_s_adapters(tmp_path, name):
    peft = pytest.importorskip("peft", reason="needs the extra interop")
    import torch
    from transformers import AutoModelForCausalLM

    def assert_same(theirs, params):
        expected = theirs.eval()(torch.tensor(TOKENS)).logits.detach().numpy()
        np.testing.assert_allclose(ours(params), expected, atol=1e-4)

    (model, options), base = OF_PEFT[name], str(tmp_path / "base")
    ours = jax.jit(lambda params: lora.apply(model, params, TOKENS))
    jd.models.save_pretrained(base, model, random_params(model))
    torch.manual_seed(0)
    config = peft.LoraConfig(r=3, init_lora_weights=False, task_type="CAUSAL_LM", **options)
    theirs = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), config)
    theirs.save_pretrained(tmp_path / "theirs")
    params = jd.models.load_pretrained(base, adapter=tmp_path / "theirs").params
    assert_same(theirs, params)
    before, draw = ours(params), np.random.default_rng(0)
    params["lora"] = jax.tree.map(
        lambda x: np.float32(draw.normal(0, 0.2, x.shape)), params["lora"]
    )
    assert np.abs(ours(params) - before).max() > 0.1
    jd.models.save_adapter(tmp_path / "ours", model, params, base_model=base)
    assert_same(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "ours"), params)
    jd.models.save_pretrained(tmp_path / "merged", model, params, shard_bytes=9000)
    assert_same(AutoModelForCausalLM.from_pretrained(tmp_path / "merged"), params)


@pytest.mark.medium
def test_blocks_without_lora_stay_out_of_an_exported_adapter(base, tmp_path):
    loaded = jd.models.load_pretrained(base, adapter=write_adapter(tmp_path / "first"))
    jd.models.save_adapter(tmp_path / "second", loaded, base_model=base)
    assert len(load_file(tmp_path / "second" / "adapter_model.safetensors")) == 2
    assert_adapted(jd.models.load_pretrained(tmp_path / "second").params)


@pytest.mark.slow
def test_no_adapter_names_a_base_model_that_it_was_not_trained_on(
    base, tmp_path, standard_promotion
):
    np.save(tmp_path / "tokens.npy", np.tile(TOKENS.ravel(), 20))
    options = {"tokens": tmp_path / "tokens.npy", "context": 8, "test_windows": 1, "lora_rank": 1}

    def perplexity_before(name, steps, message):
        model, params, *_ = jd.models.load_pretrained(name)
        task = jd.tasks.text(1, model=model, params=params, base_model=name, **options)
        algorithm = jd.all_reduce(optax.sgd(0.1))
        made = jd.Experiment(
            algorithm=algorithm, task=task._replace(samples=None), steps=steps, workers=1
        )
        last = jd.train(made, tmp_path / "run", resume="force", log=lambda line: None).last
        with pytest.raises(jd.Refused, match=message):
            jd.models.save_adapter(tmp_path / "out", jd.load_model(tmp_path / "run"))
        return last["test/perplexity_before"]

    merged = perplexity_before(write_adapter(tmp_path / "first"), 1, "has merged the adapter")
    with (
        pytest.warns(jd.ResultWarning, match="changed after step 1: the initial parameters"),
        pytest.warns(jd.ResultWarning, match="the frozen weights come from the checkpoint"),
    ):
        of_base = perplexity_before(base, 2, "frozen weights are not those of")
    assert of_base != pytest.approx(merged)


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_one_worker_with_a_partial_adapter_reports_what_it_trains_sends_and_needs(
    base, tmp_path, monkeypatch
):
    monkeypatch.setattr("jaxdist.run.memory.SMALL_BYTES", 0)
    monkeypatch.setattr("jaxdist.run.export.export_memory.COPIED_BYTES", 0)
    model, params, *_ = jd.models.load_pretrained(base, adapter=write_adapter(tmp_path / "a"))
    np.save(tmp_path / "tokens.npy", np.arange(500) % 199)
    task = jd.tasks.text(1, model=model, params=params, tokens=tmp_path / "tokens.npy", context=4)

    def loss_fn(params, batch, key):
        return sum(x.sum() for x in jax.tree.leaves(params["lora"])) * batch["tokens"].mean(), {}

    task, lines = task._replace(loss_fn=loss_fn, evaluations={}, samples=None, predict=None), []
    made = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=1, workers=1, writers=()
    )
    assert jd.train(made, tmp_path / "run", log=lines.append).last["bytes_sent"] == 0
    assert f"parameters: {A.size + B.size} trained" in "".join(lines)
    largest = PARAMS["token_embedding"].nbytes
    assert f"{2 * largest / 1000:.1f} kB on one host to export" in "".join(lines)
